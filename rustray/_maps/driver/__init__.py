"""The part of a map that runs in the driver. It pickles the inputs, reuses saved values and shows the progress.

Start with `new_run`, which builds a `spec.RunSpec`. Then read the three phases of a run: `request`, `feeder` and `run`.
"""
