"""Shows the results of a run while it runs. `_base/model/previews.py` has the data.

A worker turns some rows of its batch into `cells`, and the `collector` in the owner keeps a bounded sample of them.
`sampling` chooses these rows, and `earlier` adds those of a resumed run. `table` chooses which `columns` to plot.
`drawn` chooses the elements whose growing lists are plotted, and `curves` describes these plots.
`charts` describes the others, and `card_part` draws them for the card, with `plot` and `axes`.

Start with `collector.py`.
"""
