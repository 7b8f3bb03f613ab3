"""`%rustray` and its commands. Start with `line_magic`."""
