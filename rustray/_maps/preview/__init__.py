"""Shows the results of a run while it runs. `_base/model/previews.py` has the data.

A worker turns some rows of its batch into `cells`, and the `collector` in the owner keeps a bounded sample of them.
`sampling` chooses these rows, and `earlier` adds those of a resumed run. `table` chooses which `columns` to plot.
`charts` describes the plots, and `card_part` draws them for the card, with `plot` and `axes`.

Start with `collector.py`.
"""
