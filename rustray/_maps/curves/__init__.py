"""Finds the lists that grow in a running cell or element, for its card, its page and the dashboard.

`sender` runs in the worker, and asks `watch`. That gets the lists from `search` and `endings`, and `growth` decides
which of them grow. A `growing_list` gets its numbers from `readings` and `points`.

Nothing here runs code of the user, changes the cell, or waits for a GPU while the cell runs.

Start with `sender.py`.
"""
