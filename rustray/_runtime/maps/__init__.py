"""`rustray.map` and `%%remote --map`.

```
 driver                            owner of the tasks                   workers
 run.MapRun ── chunks of inputs ─▶ job.MapJob, core.MapCore ─ batches ─▶ batch.BatchRunner
 results    ◀─ reports ───────────                          ◀ outcomes ─
```

The owner is a thread of the driver, or the cell server of a notebook, which survives a restart of the kernel. The
owner never unpickles an input or a value.
"""
