"""The head: it manages the nodes, jobs, actors, placement groups and named values of a cluster.

Start with `control_plane`, which connects the parts and does no I/O. `server` runs it in a process. `state` contains
the data that all heads replicate, and `commands` defines the changes of that data.
"""
