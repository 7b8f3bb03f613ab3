"""Finds and pickles the variables that a cell returns. `_ui/notebook/variables/__init__.py` has the rules.

Workers import these modules, so they must not import IPython.
"""
