"""Records the files on which values depend, and compares them with the present files.

Start with `observer`.

- In a worker: `events` go to the `element_files` of the running element. The `observer` reports their `stamps`.
  `holders` finds the files that stay in memory, and `loading` has the files of `per_worker`.
  `imported` has the local modules of the worker.
- In the owner: `run_files` adds the files that `names` or `dependencies` suggest, with `ownership` and
  `listings`. `verdicts` later compares all of them with the present state.
"""
