"""The object store: it keeps values in shared memory, spills them to disk, and frees them when no client holds them.

Start with `ledger`, which makes the decisions for one node. `_cluster/node/object_store.py` carries them out.
`shared_memory` creates and maps the memory.
"""
