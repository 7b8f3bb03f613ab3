"""Where values are kept. This group handles bytes, and knows nothing about tasks.

- `store`: objects in shared memory, their spilling, and their reference counts.
- `durable`: named values and cached results on disk.

Start with `store/ledger.py`.
"""
