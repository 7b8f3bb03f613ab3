"""What `Pool`, `Executor` and the joblib backend share.

A *chunk* is the calls that the original library pickles together: one call, `chunksize` calls, or a batch of joblib.

1. A chunk is pickled before it waits, so later changes of its values have no effect (`sending`).
2. The function of many chunks is pickled once, and again after a change. If the arguments of a chunk share an object
   with the function, both are pickled together, as in the original.
3. Each chunk gets the function as the program has sent it (`running`). Only an actor's own variables stay.
4. Short chunks of `Executor.map` share a task, by the plan of `rustray.map` (`batches`). Because of the third rule,
   this changes no value.
5. A thread of the program waits for each task or call of an actor (`call_queue`, `workers`).
"""
