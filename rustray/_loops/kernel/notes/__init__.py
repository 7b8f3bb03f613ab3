"""Advice for the user. Nothing here changes a value, or the way in which a loop runs."""
