"""What the three *drop-ins* share: `Pool`, `Executor` and the joblib backend, whose public classes are in `util/`.

Start with `sending`.

A *submission* is one call of `map`, `imap`, `submit`, `apply_async` or `joblib.Parallel`. Its calls travel in *chunks*.
A chunk is what the original library pickles together: one call, `chunksize` calls, or a batch of joblib.

A script must behave as with the original library, after a change of the import. So the rules are:

1. `Pool` and `Executor` send functions and classes as a snapshot, with their global variables, as `rustray.map` does.
   The driver looks for changes once in each submission. A worker keeps its copy until there is a change. So a model
   behind `functools.lru_cache` is loaded once, and a large global table costs nothing for each call.
2. A variable that the initializer uses, or that a call has assigned, belongs to the worker. No snapshot replaces it.
3. All other values are fresh for each chunk: the inputs, the arguments of a partial, and the object of a method.
4. Instead of the first rule, the joblib backend follows loky, which is joblib's default backend. There, the global
   variables of a script are fresh for each chunk too.
5. Each call gets its own stream from each global random generator. The driver draws one seed for a submission, and the
   position of the call selects the stream. So the numbers depend neither on the worker nor on `chunksize`.
6. After `close`, `shutdown` or its last allowed chunk, an actor runs its exit functions. Stopping a pool kills it.

The files, in the order in which a call passes them:

- `sending` and `pickles` turn a submission into `chunks`, in the driver.
- `call_queue` has the threads that wait for the chunks. `batches` lets short chunks of `Executor.map` share a task.
- `guessed` divides a chunk of joblib whose calls take longer than in the last submission.
- `workers` runs a chunk as a task or in an actor. `sizes` decides how many of them a pool has, and on which nodes.
- `running` runs the calls in the worker, and `variables` keeps the worker's copies between chunks.
"""
