"""Saves the values of maps and cells, and finds them again for the cache and for `resume`.

Start with `lookup/map_values.py` for reading, and with `writing/saver.py` for writing.

`entries` and `manifests` are the records of the cache on the disk, and `results` is the command `cache`.
"""
