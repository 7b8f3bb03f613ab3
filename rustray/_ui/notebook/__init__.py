"""The magics `%rustray`, `%%remote` and `%%actor`."""
