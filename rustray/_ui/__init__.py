"""The user interfaces. This is the top group: it may import all others.

- `notebook`: the magics `%rustray` and `%%remote`.
- `dashboard`: the live Bokeh panels, and the metrics for Prometheus.
- `cli`: the command `rustray`.

Start with `notebook/extension.py`.
"""
