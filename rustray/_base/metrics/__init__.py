"""The metrics of a cluster. This package has no clock, does no I/O, and limits its memory.

Start with `functions`, which sums up the reports of workers and owners.
"""
