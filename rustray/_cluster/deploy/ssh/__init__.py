"""`rustray.init("ssh://HOST")`: a cluster on a server that has only an SSH login and a Python.

    laptop                                  server
    driver ── gateway ── ssh ═══════════ sshd ── remote agent ── head, nodes

The gateway (`node/ssh_gateway.py`) runs ssh (`login`). The server's Python first runs `bootstrap`, which installs
RustRay and the packages of the laptop (`packages`). Then it becomes the remote agent (`remote_agent`), which finds or
starts the cluster. From then on, all connections of the gateway share the standard input and output of ssh
(`multiplexer`).

Start with `login`.
"""
