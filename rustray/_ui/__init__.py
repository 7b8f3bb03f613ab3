"""What people see and type. This is the top group: it may import all others.

- `notebook`: the magics `%rustray` and `%%remote`, and the cell server.
- `dashboard`: the live Bokeh panels, and the metrics for Prometheus.
- `cli`: the command `rustray`.
"""
