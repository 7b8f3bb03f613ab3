"""Runs the iterations of a cell with `--map` in a worker."""

from __future__ import annotations

import dis
import functools
from time import perf_counter
from typing import Any

from rustray._base.errors import SerializationError
from rustray._base.errors.frames import ENDED_GLOBALS
from rustray._base.model.atoms import ATOMS
from rustray._cells.cell_input import CellInput
from rustray._cells.wanted import WantedVariables
from rustray._cells.worker_cell import (
    CARRIED,
    ELEMENTS_NAME,
    FINISHED_NAME,
    VALUE_NAME,
    compiled,
    execute,
    explain_missing_setup,
    prepare_globals,
    show_figures,
)
from rustray._loops.worker.aliases import Outside
from rustray._loops.worker.guards import EARLIER_ITERATION, Guards
from rustray._loops.worker.lastprivate import LastIteration
from rustray._loops.worker.write_log import WRITES_NAME, WriteLog
from rustray._maps.kinds import CheckedCall
from rustray._maps.records import encode
from rustray._pickling.serialization.pickler import Series, may_read
from rustray._pickling.serialization.shared_globals import Receiver, SharedGlobals

_RESULT = "the result of the cell"


class MappedCell(CheckedCall):
    """A cell with `--map`, as the worker runs it: one call for each element. These share the notebook's variables.

    Each element begins without the cell's own variables, so none can read the value of another.
    """

    def __init__(self, cell: CellInput) -> None:
        self._code = compiled(cell.source, cell.file, cell.target, cell.body)
        self._space = cell.space
        # The worker searches `variables` for changes, so the values from the cluster belong there too.
        cell.load_waiting(cell.variables)
        self._space |= cell.variables
        prepare_globals(cell)
        self._own = cell.own | {VALUE_NAME, ELEMENTS_NAME, FINISHED_NAME}
        rules = cell.body.loop if cell.body else None
        private = rules.private if rules else ()
        self._private_objects = {name: cell.variables[name] for name in private if name in cell.variables}
        self.has_private_objects = bool(self._private_objects)
        self._drop_own()  # functions of the notebook bring the global variables that they read
        self._outside = Outside(self._space, private=private, originals=rules.originals if rules else ())
        self._wanted = WantedVariables(cell, self._space)
        self._wanted_count = len(cell.wanted)
        self._body = cell.body
        self._series = Series.of_results()
        self._guards: Guards | None = None
        self._live_out: tuple[str, ...] = ()
        if cell.body is not None:
            self._space |= cell.body.variables()
            if cell.body.loop is not None:
                self._live_out = cell.body.loop.live_out
                self.check = self._guards = Guards(self._space, cell.own, cell.body.loop)
        self._lastprivate = cell.lastprivate
        self._private_names = private
        self._series.shared = SharedGlobals((self._space,))
        self.receiver = Receiver(self._space, kept=self._own.union(self._space))

    def _drop_own(self) -> None:
        for name in self._own:
            self._space.pop(name, None)
        # After `model = clone(model)`, the next element begins like the first.
        self._space |= self._private_objects

    def __call__(self, element: object, is_last: bool = False) -> object:
        """Return the encoded row of the element: see `Layout.outputs` and `Layout.collected`."""
        space = self._space
        self._begin(space, element)
        try:
            execute(self._code, space)
            if self._guards is None:
                return self._result(space, is_last)
            began = perf_counter()
            row = self._result(space, is_last)
            self._guards.recording_s += perf_counter() - began
            return row
        except Exception as error:
            self._explain(error, space)
            raise
        finally:
            self._drop_own()

    def _begin(self, space: dict[str, Any], element: object) -> None:
        space[ELEMENTS_NAME] = (element,)
        if self._guards is not None:
            self._guards.begin_element()

    def _result(self, space: dict[str, Any], is_last: bool) -> object:
        is_finished = FINISHED_NAME in space
        if not is_finished and self._body is None:
            return ()
        value = space.get(VALUE_NAME)
        row = [value]
        if self._wanted_count:
            row += self._wanted.values(space, value) if is_finished else [None] * self._wanted_count
        if self._body is not None:
            writes: WriteLog = space[WRITES_NAME]
            writes.finish(self._live_out, space, self._outside, space[ELEMENTS_NAME])
            if self._guards is not None:
                self._guards.end_element(writes)
            row.append(is_finished)
            row += writes
        show_figures(value)
        try:
            encoded = encode(tuple(row), _RESULT, self._series.dumps)
        except SerializationError:
            if self._guards is not None and self._guards.refuses_unsendable(space[WRITES_NAME]):
                return ()  # the job drops the values of a refused batch
            raise
        if self._series.has_shared and self._needs_own_variables(row):
            encoded = encode(tuple(row), _RESULT)
        if is_last:
            self.pack_lastprivate = LastIteration(space, self._left_variables(space), row).pack
        return encoded

    def _left_variables(self, space: dict[str, Any]) -> dict[str, object]:
        """Return the variables that the last iteration sends. An object of `--private` stays under any name."""
        objects = [*self._private_objects.values(), *map(space.get, self._private_names)]
        private = {id(value) for value in objects if type(value) not in ATOMS}
        names = sorted(self._lastprivate & space.keys())
        return {name: space[name] for name in names if id(space[name]) not in private}

    def _needs_own_variables(self, row: list[object]) -> bool:
        """Return whether the functions in a row must keep copies of their global variables.

        After `--map 'x in xs'`, the notebook does not have the variables of the elements. So `lambda: x` keeps its `x`.
        """
        self._series.has_shared = False
        assert self._series.shared is not None
        is_plain_loop = self._guards is not None
        return not is_plain_loop and may_read(row, self._series.shared, self._assigned)

    @functools.cached_property
    def _assigned(self) -> frozenset[str]:
        """The variables of an element, and those that a worker imports or loads only once."""
        steps = dis.get_instructions(self._code)
        return self._own.union(step.argval for step in steps if step.opname in ("STORE_NAME", "STORE_GLOBAL"))

    def _explain(self, error: Exception, space: dict[str, object]) -> None:
        if type(error) is NameError and error.name in self._own:
            explanation = CARRIED if self._guards is None else EARLIER_ITERATION
            error.args = (f"{error}. {explanation.format(error.name)}",)
        explain_missing_setup(error)
        vars(error)[ENDED_GLOBALS] = space, space.copy()
