"""Everything that depends on the operating system. RustRay runs on Linux and macOS.

No other package reads `sys.platform` or /proc, or uses a name that only one system has. This package imports only
`advice` and `patches` from RustRay.

Each module covers one subject. Start with `processes` or `files`.
"""

import sys

if sys.platform not in ("linux", "darwin"):
    raise ImportError(
        f"RustRay runs on Linux and macOS, but this system is {sys.platform!r}. On Windows, use WSL2: "
        "run `wsl --install`, then install RustRay and Jupyter in its Linux terminal."
    )
