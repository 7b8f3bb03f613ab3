"""Hashes code and values, and compares the hashes.

Start with `fingerprints`, which identifies a run and its inputs, with `parts`, `values`, `bytecode` and `modules`.
`texts` reads columns of strings, and `pickled_inputs` is a shortcut for iterators.
`comparison` finds the differences, and `ignoring` checks and suggests the names for `ignore`.
"""
