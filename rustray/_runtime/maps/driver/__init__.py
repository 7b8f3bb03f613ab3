"""The part of a map that runs in the driver. It pickles the inputs, reuses saved values and shows the progress.

Start with `run.MapRun`.
"""
