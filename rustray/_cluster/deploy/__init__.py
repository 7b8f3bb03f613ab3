"""Starts, finds and stops clusters, and starts nodes on other machines.

Start with `cluster`. `discovery` finds the cluster for an address, and `launchers` adds nodes on other machines.
"""
