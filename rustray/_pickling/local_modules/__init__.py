"""Sends local modules: a worker imports them itself, and repeats the edits that the driver has made since its import.

Start with `baseline` and `edits` for the driver, and with `layers` for a worker.

A local module is the user's own, such as `prices.py` beside a notebook. After `prices.TAX = 0.5` in the notebook, a
task must see this value, although the worker's import has created another one.

**Why edits are replayed.** joblib pickles a function of such a module by its name, and its worker imports the file.
Nothing else is sent, so the task silently computes with the old `TAX`. Two simple designs would send the new value:

- cloudpickle can send the module's functions by value, with their global variables. That fails if a function uses a
  lock. And a task that also imports the module gets a second one, with the old `TAX`.
- A worker can import the module, and then replace its variables with copies of the driver's. But each snapshot then
  contains all data that the code can read, although the worker's import has just created it. And a copy is another
  object than the one that the import has registered elsewhere.

So we send only the difference between the import and the present state. The cost is this package: each process records
what its imports have created, and the driver compares the modules with these records. The rules are:

1. A worker imports the source that the driver has imported. A changed file counts only after a reload, as in Python.
2. The *baseline* is the state at the end of an import. Each later difference is an *edit*. Only edits are sent, because
   the worker's import creates the rest.
3. Edits are applied in place. So the objects of an import keep their identity, and need not be picklable: a dict can
   get a new item although it also contains a lock.
4. The edits of all local modules that the code may import are sent too, because a function may import `config` only
   when it runs.
5. An edit that cannot be pickled is not sent, because a package that has opened a connection for itself must not break
   a task. The edits that belong to it, such as the flag `_is_connected`, are not sent either. If the failed edit sets a
   public variable that the code needs, as in `config.db = connect()`, the call raises an error.
6. A worker keeps what a module has loaded, so that a model is not loaded again for each task. When other edits arrive
   or a task assigns a setting, the whole module returns to its baseline. The model may depend on the old setting.

tests/unit/pickling/test_local_rules.py has the tests of these rules. Rules 5 and 6 use the bytecode
patterns of `writers`, whose limits are in the manual. Add no patterns: `rustray.setup` covers the other cases.

In each process:

- `importer` intercepts each import, and lets a worker import the driver's version of the source.
- `baseline` records the objects that an import has created. `nodes` reads one such object, and `contents` hashes it if
  only a pickle shows its state. `origins` finds the module that an object comes from.
- `dependencies` finds the modules that belong together. `scopes` gives their objects paths, which consist of `labels`,
  and finds their `edits`.

In the driver:

- `imports` lists the modules that a worker must import for some code.
- `fresh_import` corrects a baseline that may already contain edits. `inputs` notices when an import would read
  other data now.
- `random_imports` finds the numbers that an import has drawn. They count as edits.
- `large_data` keeps imports cheap: arrays are held weakly, and large variables are recorded at their first use.
  Read-only `memory_maps` are never read.
- `selection` chooses the edits that can be sent. `writers` finds which of them belong together, and `reach` finds which
  of them the code needs.
- `references` pickles the objects of the baseline as their paths. `flat_data` pickles large lists of numbers and
  strings apart from the other edits, which is faster.

In a worker:

- `layers` applies the edits, and resets the modules when other edits arrive.
  `settings_watch` notices what a task has assigned.
- `own_changes` finds what the running code has changed, for the judge in `_changes`.
- `arrays` applies the edits of NumPy arrays in place.
- The two imports may differ. `unplaced` skips the edits of objects that only the driver has, and sends `notes`.
- `workspace_edits` replaces `layers` in a workspace, which never resets its modules.
- `turns` keeps the threads of a Dask worker apart.
"""
