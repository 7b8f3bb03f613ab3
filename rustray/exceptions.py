"""All errors of RustRay, also under the names of `ray.exceptions`, so that existing code only changes its import."""

from rustray._base import errors
from rustray._base.errors import *  # noqa: F403

RayError = errors.RustRayError
RayTaskError = errors.TaskError
RayActorError = errors.ActorError
RaySystemError = errors.SessionError
LocalRayletDiedError = errors.SessionError
ObjectReconstructionFailedError = errors.ObjectLostError
ActorHandleNotFoundError = errors.ActorNotFoundError
TaskUnschedulableError = errors.InfeasibleError
ActorUnschedulableError = errors.InfeasibleError
UnserializableException = errors.DeserializationError
ObjectFetchTimedOutError = errors.ObjectLostError
ObjectFreedError = errors.ObjectLostError
OutOfDiskError = errors.ObjectStoreFullError
NodeDiedError = errors.WorkerCrashedError
AsyncioActorExit = errors.ActorDiedError
TaskPlacementGroupRemoved = errors.InfeasibleError
ActorPlacementGroupRemoved = errors.InfeasibleError
OufOfBandObjectRefSerializationException = errors.SerializationError

__all__ = [
    "ActorHandleNotFoundError",
    "ActorPlacementGroupRemoved",
    "ActorUnschedulableError",
    "AsyncioActorExit",
    "LocalRayletDiedError",
    "NodeDiedError",
    "ObjectFetchTimedOutError",
    "ObjectFreedError",
    "ObjectReconstructionFailedError",
    "OufOfBandObjectRefSerializationException",
    "OutOfDiskError",
    "RayActorError",
    "RayError",
    "RaySystemError",
    "RayTaskError",
    "TaskPlacementGroupRemoved",
    "TaskUnschedulableError",
    "UnserializableException",
]
__all__ += errors.__all__
