"""Runs a later stage of a chain: sends its `StageInputs` as they become ready, and paces the stages before it."""

import math
from array import array
from collections.abc import Callable
from itertools import chain
from typing import Any

from rustray._client.session import Session
from rustray._maps.driver.feeder import Feeder
from rustray._maps.driver.inputs import InputChunk, Inputs
from rustray._maps.driver.run import MapRun
from rustray._maps.driver.spec import OwnerSite, RunSpec
from rustray._maps.driver.stage_inputs import StageInputs
from rustray._maps.failures import MAX_NAMED
from rustray._maps.records import Chunk, Outcome, Piece, Report


class StageFeeder(Feeder):
    def _next_count(self, inputs: Inputs) -> int:
        """The sources limit how far they run ahead. But a stage that has ended may have more than fits into memory."""
        return 0 if inputs.next_index is None else super()._next_count(inputs)

    def _add_shown(self, inputs: Inputs, read: InputChunk, first: int) -> None:
        assert isinstance(inputs, StageInputs)
        source = inputs.sources[0]
        self._state.add_inputs(source.labels(len(self._state.inputs), source.count))

    def _may_hold_chunks(self, inputs: Inputs) -> bool:
        assert isinstance(inputs, StageInputs)
        return super()._may_hold_chunks(inputs) and not any(source.is_live for source in inputs.sources)

    def _add_chunk(
        self, chunk: Chunk, inputs: Inputs, read: InputChunk, send: Callable[[Chunk], None]
    ) -> None:
        assert isinstance(inputs, StageInputs)
        chunk.first = inputs.first
        if errors := inputs.inherited:
            kept = [position for position, index in enumerate(chunk.indices) if index not in errors]
            chunk.items = [chunk.items[position] for position in kept]
            chunk.indices = [chunk.indices[position] for position in kept]
            outcome = Outcome([None] * len(errors), array("d", [math.nan]) * len(errors))
            chunk.known.append(Piece(sorted(errors), outcome, 0, errors))
        super()._add_chunk(chunk, inputs, read, send)


class StageRun(MapRun):
    """A `MapRun` with `StageInputs`."""

    feeder_class = StageFeeder

    def __init__(self, session: Session, spec: RunSpec, site: OwnerSite, **options: Any) -> None:
        super().__init__(session, spec, site, **options)
        inputs = spec.inputs
        assert isinstance(inputs, StageInputs)
        self._inputs: StageInputs | None = inputs
        self._has_started = False
        live = [source.state for source in inputs.sources if source.is_live]
        self.state.set_waits(lambda: inputs.waiting(MAX_NAMED), earlier=live)
        if repeat := self.state.repeat:
            self.state.set_repeat(lambda _label, index: _repeat(inputs, repeat, index))

    def _feed(self) -> bool:
        inputs = self._inputs
        assert inputs is not None
        if not self._has_started:
            self._has_started = True
            if any(source.is_live for source in inputs.sources):
                self._owner.add(
                    Chunk([], [], [], [], is_plain=True, first=0)
                )  # a cell server starts with a chunk
            for source in inputs.sources:
                source.follow(self._owner.wake, lead=2 * inputs.group)
        broken = [source for source in inputs.sources if source.has_ended_early]
        inputs.poll()
        if super()._feed():
            return True
        if broken:
            state = broken[0].state
            self.state.note(
                f"{self.state.layout.name} has stopped, because {state.layout.name} has ended early."
            )
            self._owner.stop()
        return False

    def _take(self, report: Report) -> None:
        super()._take(report)
        assert self._inputs is not None
        if report.pieces:
            ended = list(chain.from_iterable(piece.indices for piece in report.pieces))
            errors = self.state.errors
            self._inputs.release(
                len(ended), [index for index in ended if index not in errors] if errors else ended
            )

    def _end(self, problem: BaseException | None) -> None:
        assert self._inputs is not None
        for source in self._inputs.sources:
            source.close()
        self._inputs = None  # a traceback may keep this object alive
        self.state.set_waits(list)
        super()._end(problem)


def _repeat(inputs: StageInputs, repeat: Callable[[Any, int], object], index: int) -> object:
    """Run a failed element again in the stage where it has failed."""
    for source in inputs.sources:
        if index in source.state.errors and source.state.repeat is not None:
            return source.state.repeat(source.state.inputs[index], index)
    return repeat(inputs.input_of(index), index)
