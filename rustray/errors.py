"""All errors of RustRay. Their common base class is `RustRayError`."""

from rustray._base.errors import *  # noqa: F403
from rustray._base.errors import __all__ as __all__
