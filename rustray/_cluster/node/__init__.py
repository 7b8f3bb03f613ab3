"""The node: it runs the workers and the object store of one machine, and connects its clients with the cluster.

Start with `agent`, which connects the parts. `server` runs the agent in its own process. `embedded` runs it together
with a head, for a single driver.
"""
