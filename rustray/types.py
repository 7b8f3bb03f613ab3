"""The classes of the values that RustRay's functions return, for annotations. Do not create them yourself."""

from rustray._api.explanation import Explanation
from rustray._api.named_values import Snapshot, Transaction
from rustray._api.status import ClusterStatus, FunctionStatus, NodeStatus
from rustray._client.objects import ObjectRef
from rustray._console.profiles import Profile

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
