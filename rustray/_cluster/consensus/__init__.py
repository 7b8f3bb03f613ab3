"""Replicates the log of commands between heads with Raft, so that a cluster survives the loss of its leader.

Start with `replica`, the interface that a head uses. `raft` runs PySyncObj in a thread, `journal` and `snapshot` store
the state on disk, and `transport` carries the messages. docs/internals/consensus.md explains the design.
"""
