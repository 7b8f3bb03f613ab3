"""What a map does differently for a plain loop. Start with `kind.LoopKind`, which the rest of `_maps/` asks.

The job, the workers and the saved runs need this code, and they cannot import `_loops/`. What only the loop's own
kernel needs is in `_loops/kernel/`: see `loop_run` and `feeder` there.
"""
