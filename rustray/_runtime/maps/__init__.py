"""`rustray.map` and `%%remote --map`.

```
 program                          owner of the tasks                    workers
 run.MapRun ── chunks of inputs ─▶ job.MapJob, plan.Plan ── batches ──▶ batch.BatchRunner
 results    ◀─ reports ───────────                       ◀─ outcomes ──
```

The owner is a thread of the program, or the cell server of a notebook, which survives a restart of the kernel. The
owner never unpickles an input or a value.
"""
