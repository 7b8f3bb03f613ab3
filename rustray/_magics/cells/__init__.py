"""`%%remote` and `%%actor`. Start with `cell_magics`."""
