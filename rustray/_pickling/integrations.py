"""The former name of `rustray._integrations`. Saved runs of version 0.3 use it for writable memory maps."""

import sys

from rustray._integrations import numpy_memmap

sys.modules["rustray._pickling.integrations.numpy_memmap"] = numpy_memmap
