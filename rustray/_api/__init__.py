"""The public functions and classes that `rustray` exports. They check their arguments, and call the session.

Start with `core`, which defines `remote`, `get`, `put` and `wait`. `connect` defines `init` and `shutdown`. `functions`
and `actors` contain the objects that `@rustray.remote` returns.
"""
