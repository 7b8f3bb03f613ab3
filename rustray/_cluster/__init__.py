"""The servers of a cluster.

- `head`: the control plane, and the replicated state.
- `node`: the workers and the objects of one machine.
- `scheduler`: the multi-level feedback queue (MLFQ) that grants leases.
- `consensus`: Raft, which keeps the state of all heads equal.
- `grpc_api`: the service for programs in other languages.
- `deploy`: starts, finds and stops clusters, also through SSH and Slurm.

Start with `node/agent.py`, and then read `head/control_plane.py`.
"""
