"""The settings of libraries on their way from a program to its workers.

`call_settings` reads the few settings that each task gets, and `task_settings` applies them in a worker. Maps and cells
get all settings, through `read_settings` and `use_settings` of `cell_settings`.

Start with `call_settings`.
"""
