"""Everything that depends on the operating system. RustRay runs on Linux and macOS.

No other package reads `sys.platform` or /proc, or uses a name that only one system has. This package imports nothing
else from RustRay.
"""
