"""The plain values that all processes share: ids, resources, options, and the rows that queries return.

Start with `ids`. Then read `options`, which defines and checks the options of tasks and actors.
"""
