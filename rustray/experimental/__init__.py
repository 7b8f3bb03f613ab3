"""Interfaces that may still change: Ray's `tqdm_ray`, and the `queries` that a cluster answers."""
