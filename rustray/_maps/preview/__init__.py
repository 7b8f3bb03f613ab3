"""Shows the results of a run while it runs. `_base/model/previews.py` has the data.

A worker turns some rows of its batch into `cells`, and the `collector` in the owner keeps a bounded sample of them.
`columns` chooses what to plot. `card_part` draws that for the card, with `plot` and `axes`.

Start with `collector.py`.
"""
