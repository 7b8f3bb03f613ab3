"""A map whose results are the inputs of a later map. Such maps are the *stages* of a chain.

The driver connects the stages, but a large value stays in the object store: the next stage gets a `PassedValue`, which
only its worker unpickles. The thread of the later stage reads the `MapState` of the earlier one.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

from rustray._base.errors import RustRayError
from rustray._base.errors.error_packing import pack_system_error
from rustray._client.objects import ObjectRef
from rustray._client.records import INLINE_LIMIT
from rustray._integrations.ipykernel import kernel_shell
from rustray._maps.records import Status
from rustray._maps.results import MapResults
from rustray._maps.state import MISSING, Follower
from rustray._pickling import classes, modules
from rustray._values.encoding import StoredValue, ValueFacts, decode


class PassedValue:
    """Stands for a large value in the object store. Unpickling it gives that value.

    The value has the notebook's classes as the earlier stage has got them. So their present versions go with it.
    `digest` is the hash of its bytes.
    """

    def __init__(self, stored: StoredValue, facts: ValueFacts) -> None:
        self._stored = stored
        self._classes = classes.sent_classes_in(facts.pickle)
        self.digest = facts.digest

    def load(self) -> Any:
        return _load(self._stored.outcome, self._stored.position)

    def __reduce__(self) -> tuple[object, ...]:
        return _load, (self._stored.outcome, self._stored.position, *self._classes)


def _load(outcome: ObjectRef[Any], position: int, *_classes: type) -> Any:
    return decode(decode(outcome).values[position])


def _facts_of(stored: StoredValue) -> ValueFacts | None:
    """Return None for a small value, which is quicker to send than to fetch."""
    if stored.facts is not None:
        return stored.facts
    item = decode(stored.outcome).values[stored.position]
    return ValueFacts.of(item) if item.size >= INLINE_LIMIT else None


def _names_local_module(pickle: bytes) -> bool:
    """Only the pickling of such a value shows which state of the user's modules its worker needs."""
    return any(bytes([len(name) % 256]) + name in pickle for name in map(str.encode, modules.recorded.copy()))


class Source:
    """The results of an earlier stage, as one argument of the next. It does not keep the `MapResults` alive.

    Attributes
    ----------
    is_live
        Whether that stage was still running at the start of the next.
    total
        The number of its elements, or None while its iterator is read.
    """

    def __init__(self, results: MapResults[Any], *, passes_refs: bool) -> None:
        self.state = state = results._state
        self._column = results._column
        self._loaded = results._loaded
        self._passes_refs = passes_refs and not state.layout.is_cell
        self._indices: Sequence[int] | None = results._indices if state.layout.may_skip else None
        self.is_live = not state.has_ended
        self.total = state.layout.total
        if not self.is_live:
            self.total = len(state.values if self._indices is None else self._indices)
        self._pieces = 0
        self._follower: Follower | None = None
        self._used: list[int] = []
        state.add_source()

    @property
    def count(self) -> int:
        """The number of elements whose labels are known."""
        return len(self.state.inputs) if self.total is None else self.total

    def _own(self, index: int) -> int:
        return index if self._indices is None else self._indices[index]

    def labels(self, start: int, stop: int) -> Sequence[object]:
        inputs = self.state.inputs
        if self._indices is None and type(inputs) in (list, range):
            return inputs[start:stop]
        return [inputs[self._own(index)] for index in range(start, stop)]

    def name_of(self, index: int) -> str:
        return self.state.name_of(self._own(index))

    def take_ended(self) -> list[Sequence[int]]:
        """Return the indices of the pieces that a live stage has ended since the last call."""
        state = self.state
        with state.changed:
            pieces = state.order[self._pieces :]
            if state.has_ended and state.report.status is Status.DONE:
                self.total = len(state.values)
        self._pieces += len(pieces)
        return pieces

    @property
    def has_ended_early(self) -> bool:
        """Whether a live stage has ended without some of its elements."""
        return self.is_live and self.state.has_ended and self.state.report.status is not Status.DONE

    def has_ended(self, index: int) -> bool:
        return not self.is_live or self.state.has_finished(index)

    def errors(self, indices: range) -> dict[int, bytes]:
        """Return the packed errors of those among these ended elements that have no value."""
        state = self.state
        if state.done == len(state.values):
            return {}
        missing = [index for index in indices if state.values[self._own(index)] is MISSING]
        return {index: state.errors.get(self._own(index)) or self._stop_error() for index in missing}

    def _stop_error(self) -> bytes:
        layout = self.state.layout
        text = f"{layout.name} was stopped before this {layout.kind.words.element} had finished."
        return pack_system_error(RustRayError(text))

    def loaded_value(self, index: int) -> object:
        if self._own(index) in self._loaded:
            return self._loaded[self._own(index)]
        value = self.state.value(self._own(index))
        return value[self._column] if self.state.layout.is_cell else value

    def plain_values(self, indices: range) -> Sequence[object] | None:
        """Return these values, unless they need `value`."""
        state = self.state
        return (
            None if state.has_stored or state.layout.is_cell else state.values[indices.start : indices.stop]
        )

    def value(self, index: int) -> object:
        """Return a value, or a `PassedValue` for it."""
        stored = self.state.values[self._own(index)]
        if self._passes_refs and type(stored) is StoredValue and not self._loaded:
            facts = _facts_of(stored)
            if facts is not None and not _names_local_module(facts.pickle):
                return PassedValue(stored, facts)
        return self.loaded_value(index)

    # -- the pace and the memory of the earlier stage --------------------------------------------------

    def follow(self, wake: Callable[[], None], lead: int) -> None:
        """Call `wake` when the stage has news. It may run `lead` further elements ahead of the next stage."""
        if self.is_live:
            self._follower = Follower(wake, consumed=lead)
            self.state.add_follower(self._follower)

    def release(self, ended: int, succeeded: Sequence[int]) -> None:
        """So many more elements of the next stage have `ended`. Those that `succeeded` no longer need a value."""
        state = self.state
        if self._follower is not None:
            self._follower.consumed += ended
            state.update_pace()
        # In a notebook, `%rustray get` can still reach the values.
        if state.has_stored and self._indices is None and kernel_shell() is None:
            self._used += succeeded
            if state.forget_values(self._used):
                self._used = []

    def close(self) -> None:
        if self._follower is not None:
            with contextlib.suppress(RustRayError):  # the cluster has ended, and so has that stage
                self.state.remove_follower(self._follower)
            self._follower = None
