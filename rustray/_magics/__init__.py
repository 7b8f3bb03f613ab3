"""The magics `%rustray`, `%%remote` and `%%actor`.

Start with `extension`, which registers them. `line_magic` defines `%rustray`, and `cell_magics` defines the other two.
"""
