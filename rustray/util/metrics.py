"""RustRay does not have Ray's metrics of a program."""

from rustray._base.errors import UnsupportedError

raise UnsupportedError(
    "RustRay does not have ray.util.metrics. Use Counter, Gauge and Histogram of the package prometheus_client."
)
