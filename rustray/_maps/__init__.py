"""Runs `rustray.map` and `%%remote --map`. docs/internals/glossary.md explains element, chunk, batch and piece.

```
 driver/                           job/                                    worker/
 run.MapRun ── chunks of inputs ─▶ shell.MapJob, core.MapCore ─ batches ─▶ batch.BatchRunner
            ◀─ reports ───────────                            ◀ outcomes ─
```

The job runs in the *owner* of the tasks. The owner is the driver itself, or the cell server of a notebook, which
survives a restart of the kernel. The owner never unpickles an input or a value.

`saved/` saves finished values. The driver, the job and the workers share it, and the modules beside these folders.
`loops/` has what a plain loop does differently, and `curves/` finds the lists that grow in a cell or an element.
Pools also use `plan` and `paces`.

Start with `driver/run.py`, and then read `job/core.py`.
"""
