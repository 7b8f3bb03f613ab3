"""Shows the output, progress bars, tracebacks and profiles of tasks in the driver's terminal or notebook.

Start with `output`, which receives the output of tasks. `transcript` selects the lines to show, and `cells` finds the
notebook cell for them.
"""
