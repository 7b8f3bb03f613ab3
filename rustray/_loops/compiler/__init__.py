"""Finds the loop-carried dependences of a body, and divides it (loop fission). Start with `plan`."""
