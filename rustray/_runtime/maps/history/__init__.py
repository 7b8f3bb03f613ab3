"""Saves runs on disk, and reads them again. `_storage/durable/runs.py` describes the folder of a run.

```
 driver                               owner of the tasks                  the folder
 describer.Describer ── hashes ─────▶ saver.RunSaver ─▶ writer.RunWriter ─▶ state, values
 resume.EarlierRuns  ◀────────────────────────────────────────────────────  segments
```

1. The owner of the tasks saves the run, so saving continues without a kernel. It unpickles nothing.
2. A quick, successful run writes nothing, unless it follows an unsuccessful attempt. Nothing is hashed for it.
3. A run also saves the values that it has reused. So it needs no other run, and no cache.
4. An attempt replaces the values of an older one once it has values for all its saved inputs, with equal variables.
5. A finished run keeps values only if it took long, or if it has values that `cache` with `resume` needs again.
6. A problem of the disk never fails a run. The run keeps what is saved, and reports the problem once.
"""
