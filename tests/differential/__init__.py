"""Runs random actions in a real kernel, and compares each map, cell, task and actor with plain Python in that kernel.

    python -m tests.differential FIRST_SEED LAST_SEED [ACTIONS]

A result may differ from plain Python only if the cell shows an error or a note.
"""
