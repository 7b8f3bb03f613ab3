"""Finds the values that a map need not compute, in the driver.

Start with `map_values`.
"""
