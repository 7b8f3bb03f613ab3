"""Carries out the writes and the ordered lines of a loop in the notebook. Start with `owner`."""
