"""Starts, finds and stops clusters, and starts nodes on other machines."""
