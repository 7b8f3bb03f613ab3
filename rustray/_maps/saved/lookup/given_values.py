"""Takes the values of a map from `resume=results`.

The results are matched by their inputs, and nothing else is checked. This is for a fix that changes a variable, such as
a higher limit of iterations.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection

from rustray._maps.driver.inputs import InputChunk
from rustray._maps.records import KeptInputs, encode
from rustray._maps.saved.entries import SavedElement, new_value_id
from rustray._maps.saved.lookup.lookup import Lookup
from rustray._maps.saved.lookup.resumed import ResumedValues
from rustray._maps.saved.writing.segments import input_id
from rustray._maps.state import MISSING, MapState
from rustray._runtime.fingerprints.files.verdicts import Evidence

UNKEPT_INPUTS = (
    "Not from the earlier results: they do not keep the large inputs of an iterator, so their values cannot be "
    "matched. Use resume=True, or give both maps a list."
)


class GivenValues:
    """The values of the map `earlier`. Each is given out once, and then counted in `resumed`."""

    def __init__(self, lookup: Lookup, earlier: MapState, resumed: ResumedValues) -> None:
        self._lookup = lookup
        self._resumed = resumed
        self._started = earlier.started
        self._by_input: dict[bytes, list[tuple[object, float]]] = defaultdict(list)
        for index in reversed(range(len(earlier.values))):
            if earlier.values[index] is not MISSING:
                rows = self._by_input[self._input_id(earlier.inputs[index])]
                rows.append((earlier.value(index), earlier.seconds[index]))

    @property
    def has_values(self) -> bool:
        return bool(self._by_input)

    def take(self, indices: range, read: InputChunk, cached: Collection[int]) -> dict[int, SavedElement]:
        """Return the records by index, except for the indices that are `cached`."""
        if read.unkept:  # different inputs may have the same description
            self._lookup.note(UNKEPT_INPUTS)
        skipped = {*cached, *read.unkept}
        # The results do not record which generators an element has drawn from, so all generators move on.
        drawn = range(len(self._lookup.splitter.seeds))
        first_id = new_value_id()
        records = {}
        for index, shown in zip(indices, KeptInputs(read.shown), strict=True):
            if index not in skipped and (rows := self._by_input.get(self._input_id(shown))):
                value, seconds = rows.pop()
                value = encode(value, f"the earlier value of element {index}")
                self._resumed.add(self._started)
                records[index] = SavedElement(value, seconds, Evidence({}), drawn, first_id + index)
        return records

    def _input_id(self, shown: object) -> bytes:
        return input_id(self._lookup.fingerprint().key_of_value(shown).name)
