"""Saves finished values in their run and in the cache, and reads them again.

`_storage/durable/runs.py` describes the folder of a run. `driver/` and `job/` import this package, never the reverse.

```
 driver                       owner of the tasks                                          on disk
 Describer ── hashes ───────▶ saver.RunSaver ─▶ elements.ElementSaver ┬▶ writer.RunWriter ─▶ the run
                                                                      └▶ cache.CacheSink ──▶ the cache
 resume.EarlierRuns, MapCache ◀──────────────────────────────────────────────────────────── both
```

1. Only the owner of the tasks writes values, so saving continues without a kernel. It unpickles nothing. It records the
   files of each element once, and passes the element to the cache and to the run.
2. A quick, successful run writes nothing, unless it follows an unsuccessful attempt. Nothing is hashed for it.
3. A run also saves the values that it has reused. So it needs no other run, and no cache.
4. An attempt replaces the values of an older one once it has values for all its saved inputs, with equal variables.
5. A successful run keeps all values if it has `resume`, for `scripts`. Other runs keep some if they took long.
6. A problem of the disk never fails a run. The run keeps what is saved, and reports the problem once.
"""
