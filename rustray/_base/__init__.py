"""The foundations that all other groups use. This is the bottom group.

- `patches`: the one way to change Python and other libraries.
- `advice`: the one way to warn the user.
- `config`, `logs`: all settings; RustRay's own log.
- `runtime_folder`: the private folder of sockets, tokens and logs.
- `system`: all that differs between Linux and macOS.
- `errors`: exceptions and remote tracebacks.
- `model`: plain values, such as ids, resources and options.
- `metrics`: counters and histograms.
- `text`: sizes, times and tables as people read them.
- `runtime_env`: the variables, files and packages of a task's environment.
- `wire`: messages, sockets, gRPC channels and TLS.

Start with `model`, because its types appear in all other packages.
"""
