"""Workspaces: processes that keep their variables from one cell or function to the next.

A run in a workspace is a map with one element, like any cell. Only its owner differs: a `job.RanksJob` sends the
element to each `rank.WorkspaceRank`, and not to a worker. `workspace.Workspace` finds, starts and closes the ranks.

Start with `workspace`.
"""
