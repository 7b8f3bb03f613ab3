"""The part of a map that runs in workers. It loads the user's code, and calls it for each element.

Start with `batch.BatchRunner`.
"""
