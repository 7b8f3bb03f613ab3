"""Measures each interface of RustRay beside its rivals. README.md explains the method."""
