"""`rustray.map` and `%%remote --map`.

```
 driver/                           job/                                    worker/
 run.MapRun ── chunks of inputs ─▶ shell.MapJob, core.MapCore ─ batches ─▶ batch.BatchRunner
            ◀─ reports ───────────                            ◀ outcomes ─
```

The job runs in the *owner* of the tasks. The owner is a thread of the driver, or the cell server of a notebook, which
survives a restart of the kernel. The owner never unpickles an input or a value.

Several sides use `history/` and the modules beside these folders. Pools also use `plan` and `paces`. Stored values of
version 0.2 name `kinds`, `records` and `results`, so these modules must not move.
"""
