"""The classes of the values that RustRay's functions return, for annotations. Do not create them yourself."""

from rustray._runtime.api.explanation import Explanation
from rustray._runtime.api.named_values import Snapshot, Transaction
from rustray._runtime.api.status import ClusterStatus, FunctionStatus, NodeStatus
from rustray._runtime.client.objects import ObjectRef
from rustray._runtime.console.profiles import Profile

__all__ = [
    "ClusterStatus",
    "Explanation",
    "FunctionStatus",
    "NodeStatus",
    "ObjectRef",
    "Profile",
    "Snapshot",
    "Transaction",
]
