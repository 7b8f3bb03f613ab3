"""Results, failures, stops, `%rustray get`, assignments and `--resume` in random orders lose and double no row."""

from __future__ import annotations

import contextlib
import random
from array import array

import cloudpickle

from rustray._base.errors import OptionError, RustRayError
from rustray._base.errors.error_packing import pack_system_error
from rustray._cells.kernel.waiting import waiting_table
from rustray._loops.kernel.loop_cell import CellElements
from rustray._loops.kernel.writes.early_writes import EarlyWrites
from rustray._loops.kernel.writes.ending import ending_cell, replay_run, write_last_values
from rustray._loops.kernel.writes.phases import Phase
from rustray._loops.worker.mapped_cell import MappedCell
from rustray._maps.loops.kind import LoopKind
from rustray._maps.records import Layout, Outcome, Piece, Status
from rustray._maps.state import MapState
from tests.support.loops_in_process import LocalNotebook

COUNT = 4
CREATE = "out = []\nslots = [0] * size\n"
LOOP = f"for i in range({COUNT}):\n    out.append(abs(i))\n    slots[i] = 1"


class History(LocalNotebook):
    """One cell that is resumed until it succeeds. With too few `slots`, a write fails."""

    def __init__(self, seed: int) -> None:
        self.choice = random.Random(seed)
        super().__init__(f"size = {self.choice.choice([2, COUNT])}\n{CREATE}")
        self.creates = self.choice.random() < 0.5
        self.replays = waiting_table(self.space).replays
        self.saved: dict[int, object] = {}
        self.phases: set[Phase] = set()

    def _run_map(self, elements: CellElements) -> None:
        replay = elements.replay
        replay.identity = "cell"
        self.replays.check_resume(replay.identity, replay.plan.growing)
        build = elements.input.pack(MappedCell)
        worker = build(cloudpickle.loads(cloudpickle.dumps(elements.input.variables)))
        layout = Layout("loop", COUNT, outputs=("value",), kind=LoopKind("for", elements.body.collected))
        state = self.state = MapState(layout, started=0.0)
        state.add_inputs(range(COUNT))
        self.replay = replay
        self.replays.add(state, replay)
        self.phases.add(replay.writes.phase)
        early = EarlyWrites(state, replay, self.space)
        with ending_cell(state, replay, self.space):
            try:
                self._send_results(worker, early)
            finally:
                state.end(Status.STOPPED)
            write_last_values(state, early, self.space)
        if not state.is_success:
            raise RustRayError("failed")

    def _send_results(self, worker: MappedCell, early: EarlyWrites) -> None:
        for index in self.choice.sample(range(COUNT), COUNT):
            event = (
                "result"
                if index in self.saved
                else self.choice.choice(["result", "result", "failure", "stop"])
            )
            if event == "stop":
                raise RustRayError("stopped")
            errors = {index: pack_system_error(RustRayError("failed"))} if event == "failure" else {}
            row = None if errors else self.saved.setdefault(index, worker(index))
            outcome = Outcome([row], array("d", [0.0]))
            self.state.add_piece(Piece([index], outcome, 0, errors), outcome)
            early.step()
        self.state.stop_following(Status.DONE)

    def run_cell(self) -> None:
        if self.creates:
            self.replays.note_assigned(["out", "slots"])
        self.run_loop(CREATE * self.creates + LOOP)

    def assign(self) -> None:
        self.run_plain(f"size = {COUNT}\n{CREATE}")
        self.replays.note_assigned(["out", "slots"])

    def get(self) -> None:
        if "loop" not in self.replays.closed:
            replay_run(self.state, self.space, "loop")
            finished = [index for index in range(COUNT) if type(self.state.values[index]) is tuple]
            assert self.space["out"] == finished

    def play(self) -> None:
        step = self.run_cell
        for _ in range(200):
            with contextlib.suppress(OptionError, RustRayError, IndexError):
                step()
            out = self.space["out"]
            assert out == sorted(set(out))
            self.phases.add(self.replay.writes.phase)
            if self.replay.writes.phase is Phase.WRITTEN and self.state.is_success:
                assert out == list(range(COUNT))
                return
            step = self.choice.choice([self.run_cell, self.assign, self.get])
        raise AssertionError("the loop has never finished")


def test_no_row_is_lost_or_doubled() -> None:
    phases: set[Phase] = set()
    for seed in range(80):
        history = History(seed)
        history.play()
        phases |= history.phases
    assert phases == set(Phase)
