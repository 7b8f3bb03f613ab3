"""A `tqdm` for tasks and actors. The driver shows the bars of all workers, each in its own line.

    from rustray.util.tqdm import tqdm

    @rustray.remote
    def train(steps):
        for step in tqdm(range(steps), desc="training"):
            ...

It also works in the driver, so the same function can run in both places. It supports the parts of tqdm that another
process can show. A bar closes when its loop or its task ends, even if the worker dies. Without a driver, no bar is
shown.
"""

from __future__ import annotations

import inspect
import time
from collections.abc import Iterable, Iterator
from typing import Any, Generic, TypeVar

from rustray.api.progress import Screen
from rustray.client.session import current_or_none
from rustray.console import output
from rustray.console.bars import Bar
from rustray.model.option_checks import unknown_name
from rustray.text import rate_text, short_duration, time_left

T = TypeVar("T")
LOOKS = frozenset(
    """ascii bar_format colour delay dynamic_ncols file gui leave lock_args maxinterval mininterval miniters ncols nrows
    position smoothing unit_divisor unit_scale write_bytes""".split()
)
"""Arguments of tqdm for the look of its bars. They are accepted and have no effect."""


class tqdm(Generic[T]):
    """A progress bar.

    Parameters
    ----------
    iterable: the elements to loop over; None for a bar that `update` moves.
    desc: text in front of the bar.
    total: number of steps; by default the length of `iterable`, if it has one.
    unit: name of a step, such as "batch".
    disable: show nothing.
    initial: steps that are already done.
    looks: other arguments of tqdm for the look of a bar. They have no effect.

    Raises OptionError for arguments that tqdm does not have.
    """

    def __init__(
        self,
        iterable: Iterable[T] | None = None,
        desc: str = "",
        total: float | None = None,
        unit: str = "",
        disable: bool = False,
        initial: float = 0,
        **looks: Any,
    ) -> None:
        for name in looks:
            if name not in LOOKS:
                raise unknown_name("argument of tqdm()", name, _NAMES)
        self.iterable = iterable
        self.desc = desc or ""
        self.total = total if total is not None else _length(iterable)
        self.unit = "" if unit == "it" else unit
        self.disable = disable
        self.n = initial
        self._initial = initial
        self._postfix = ""
        self._began = time.monotonic()
        self._screen = None if disable else Screen(current_or_none())
        self.refresh()

    def __iter__(self) -> Iterator[T]:
        if self.iterable is None:
            raise TypeError(
                "This tqdm was created without an iterable. Pass one, or move the bar with update()."
            )
        with self:
            for element in self.iterable:
                yield element
                self.update()

    def update(self, n: float = 1) -> None:
        """Add `n` finished steps."""
        self.n += n
        self.refresh()

    def set_description(self, desc: str = "", refresh: bool = True) -> None:
        """Change the text in front of the bar."""
        self.desc = desc or ""
        if refresh:
            self.refresh()

    def set_postfix(self, ordered: dict[str, Any] | None = None, refresh: bool = True, **values: Any) -> None:
        """Show values after the bar, such as ``set_postfix(loss=0.1)``."""
        shown = {**(ordered or {}), **values}
        self._postfix = ", ".join(
            f"{name} {value:.3g}" if isinstance(value, float) else f"{name} {value}"
            for name, value in shown.items()
        )
        if refresh:
            self.refresh()

    def reset(self, total: float | None = None) -> None:
        """Start again from 0."""
        self.n = self._initial = 0
        self._began = time.monotonic()
        self.total = total if total is not None else self.total
        self.refresh()

    def refresh(self) -> None:
        """Show the present state. The display changes at most five times a second."""
        if self._screen is not None and self._screen.is_due:
            self._screen.show(self._bar())

    def close(self) -> None:
        """Close the bar. Its last state stays visible."""
        if self._screen is not None:
            self._screen.show(self._bar())
            self._screen.close()
            self._screen = None

    def _bar(self) -> Bar:
        seconds = time.monotonic() - self._began
        steps = self.n - self._initial
        details = [self._postfix] if self._postfix else []
        if steps > 0 and seconds > 0:
            details.append(rate_text(steps / seconds, self.unit))
            if self.total is not None and self.total > self.n:
                details.append(time_left((self.total - self.n) * seconds / steps))
            else:
                details.append(f"in {short_duration(seconds)}")
        return Bar(self.desc, self.n, self.total, tuple(filter(None, details)))

    def __len__(self) -> int:
        if self.total is None:
            raise TypeError("This tqdm has no length. Pass total=.")
        return int(self.total)

    def __enter__(self) -> tqdm[T]:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    def __del__(self) -> None:
        if getattr(self, "_screen", None) is not None:
            self.close()

    @staticmethod
    def write(text: str) -> None:
        """Print a line above the bars. In a task, `print` does the same."""
        with output.terminal.without_bars():
            print(text)


_NAMES = [name for name in inspect.signature(tqdm).parameters if name != "looks"]


def trange(*args: int, **options: Any) -> tqdm[int]:
    """`tqdm` over a range."""
    return tqdm(range(*args), **options)


def _length(iterable: object) -> int | None:
    try:
        return len(iterable)  # type: ignore[arg-type]
    except TypeError:
        return None


__all__ = ["tqdm", "trange"]
