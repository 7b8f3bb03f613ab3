"""Metrics that a program defines. The cluster exports them to Prometheus: see docs/metrics.md.

Example
-------
requests = Counter("requests", description="Answered requests.", tag_keys=("model",))
requests.inc(tags={"model": "small"})
"""

from __future__ import annotations

import atexit
import math
import re
import threading
import warnings
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import Any, Self

from rustray.client.session import Session, current_or_none
from rustray.metrics.series import CustomMetrics, Series
from rustray.wire.messages.client_node import NewSeries

__all__ = ["Counter", "Gauge", "Histogram"]

_VALID_NAME = re.compile(r"[a-zA-Z_:][a-zA-Z0-9_:]*")


class _MetricSender:
    """Collects the values of this process, and sends them to the node about ten times a second."""

    def __init__(self) -> None:
        self._values = CustomMetrics()
        self._lock = threading.Lock()
        self._session: Session | None = None
        atexit.register(self.send)

    def add(self, series: Series) -> None:
        session = current_or_none()
        with self._lock:
            self._values.add([series])
            if session is None or session is self._session:
                return
            self._session = session
        session.on_tick.append(self.send)
        session.on_leave.append(self.send)

    def send(self) -> None:
        session = current_or_none()
        with self._lock:
            rows = self._values.take() if session is not None and self._values.changed else []
        if session is not None and rows:
            session.send(NewSeries(rows))


_reporter = _MetricSender()


class _Metric:
    kind = ""

    def __init__(self, name: str, description: str = "", tag_keys: tuple[str, ...] | None = None) -> None:
        if not name:
            raise ValueError("The name of a metric cannot be empty.")
        self._is_valid = _VALID_NAME.fullmatch(name) is not None
        if not self._is_valid:
            warnings.warn(
                f"The metric {name!r} is not recorded. Use only letters, digits, _ and : in its name, and begin with a "
                "letter.",
                stacklevel=3,
            )
        if not isinstance(tag_keys or (), tuple) or not all(isinstance(key, str) for key in tag_keys or ()):
            raise TypeError(f"tag_keys={tag_keys!r} is not allowed. Use a tuple of strings.")
        self._name, self._description, self._tag_keys = name, str(description or ""), tag_keys or ()
        self._default_tags: Mapping[str, str] = {}

    def set_default_tags(self, default_tags: Mapping[str, str]) -> Self:
        """Set tags for values that are recorded without them. Return this metric."""
        for key in default_tags:
            if key not in self._tag_keys:
                raise ValueError(f"The metric {self._name} has no tag {key!r}. Add it to tag_keys.")
        _check_tags(default_tags)
        self._default_tags = dict(default_tags)
        return self

    @property
    def info(self) -> dict[str, Any]:
        """The arguments of this metric."""
        return {
            "name": self._name,
            "description": self._description,
            "tag_keys": self._tag_keys,
            "default_tags": self._default_tags,
        }

    def _record(
        self,
        value: float,
        tags: Mapping[str, str] | None,
        bounds: Sequence[float] = (),
    ) -> None:
        if not isinstance(value, int | float):
            raise TypeError(f"The value {value!r} of the metric {self._name} is not a number.")
        _check_tags(tags or {})
        used = {**self._default_tags, **(tags or {})}
        if missing := [key for key in self._tag_keys if key not in used]:
            raise ValueError(f"The metric {self._name} needs a value for the tags {', '.join(missing)}.")
        if self._is_valid:
            place = len(bounds) if math.isnan(value) else bisect_left(bounds, value)
            buckets = len(bounds) + 1 if self.kind == "histogram" else 0
            counts = tuple(int(index == place) for index in range(buckets))
            pairs = tuple(sorted(used.items()))
            _reporter.add(
                Series(self._name, self.kind, self._description, pairs, float(value), tuple(bounds), counts)
            )

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self._name, self._description, self._tag_keys)


def _check_tags(tags: Mapping[str, str]) -> None:
    for key, value in tags.items():
        if not isinstance(value, str):
            raise TypeError(f"The tag {key}={value!r} is not a string.")


class Counter(_Metric):
    """A sum that only increases, such as a number of requests. All processes add to the same sum.

    Parameters
    ----------
    name: the Prometheus name without the prefix "rustray_" and the suffix "_total".
    tag_keys: names of labels.
    """

    kind = "counter"

    def inc(self, value: float = 1.0, tags: Mapping[str, str] | None = None) -> None:
        """Add `value`, which must be more than 0. `tags` override default tags of the same name."""
        if isinstance(value, int | float) and value <= 0:
            raise ValueError(f"value={value!r} is not allowed. A counter only increases.")
        self._record(value, tags)


class Gauge(_Metric):
    """A value that can increase and decrease, such as the length of a queue. Only the latest value is kept.

    The parameters are described at `Counter`. Use a tag to keep a separate value for each process.
    """

    kind = "gauge"

    def set(self, value: float | None, tags: Mapping[str, str] | None = None) -> None:
        """Set the value. None has no effect."""
        if value is not None:
            self._record(value, tags)


class Histogram(_Metric):
    """Counts values by size, for example to estimate quantiles of a latency.

    `boundaries` are the upper bounds of the buckets. The other parameters are described at `Counter`.
    """

    kind = "histogram"

    def __init__(
        self,
        name: str,
        description: str = "",
        boundaries: Sequence[float] | None = None,
        tag_keys: tuple[str, ...] | None = None,
    ) -> None:
        super().__init__(name, description, tag_keys)
        if not boundaries or not all(bound > 0 for bound in boundaries):
            raise ValueError(f"boundaries={boundaries!r} is not allowed. Use one or more numbers above 0.")
        self.boundaries = list(boundaries)
        # The last bucket has no bound anyway.
        self._bounds = tuple(sorted({float(bound) for bound in boundaries} - {math.inf}))

    def observe(self, value: float, tags: Mapping[str, str] | None = None) -> None:
        """Count a value."""
        self._record(value, tags, self._bounds)

    @property
    def info(self) -> dict[str, Any]:
        return {**super().info, "boundaries": self.boundaries}

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self._name, self._description, self.boundaries, self._tag_keys)
