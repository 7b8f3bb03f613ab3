"""A `MapRun` with a scripted owner: what the driver does after a stop, a lost owner and a restart of the kernel."""

import ast
import contextlib
import dataclasses
import functools
import gc
import math
import socket
import weakref
from array import array
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import pytest

import rustray
from rustray._base.errors.error_packing import pack_error
from rustray._base.model.options import TaskOptions
from rustray._client.cancellation import Stopped
from rustray._client.node_backend import NodeBackend
from rustray._client.session import Session
from rustray._fingerprints.values import needless
from rustray._fingerprints.values.fingerprints import Fingerprint, Subject
from rustray._loops.kernel.inputs import feeder as loop_feeder
from rustray._loops.kernel.loop_run import LoopRun
from rustray._maps import progress
from rustray._maps.driver import feeder
from rustray._maps.driver import inputs as inputs_module
from rustray._maps.driver import run as run_module
from rustray._maps.driver.inputs import Inputs
from rustray._maps.driver.options import MapOptions
from rustray._maps.driver.run import MapRun
from rustray._maps.driver.spec import OwnerSite, RunSpec, Work
from rustray._maps.kinds import MAP
from rustray._maps.loops.kind import LoopKind
from rustray._maps.records import Chunk, Layout, Origin, Outcome, Piece, Report, Status
from rustray._maps.results import MapResults
from rustray._maps.saved.interface import NewHashes, Saved
from rustray._maps.saved.lookup import describer, map_values
from rustray._maps.state import MapState
from rustray._maps.tracker import Conclusion
from rustray._maps.worker.batch import FunctionCaller
from rustray.errors import ActorDiedError, OptionError, SessionError


def finished(indices: range, status: Status = Status.RUNNING) -> Report:
    """Return a report with the values of `abs` for these elements."""
    outcome = Outcome(list(indices), array("d", [1.0] * len(indices)))
    return Report(status, [Piece(indices, outcome, 0, {}, Origin.COMPUTED)])


class ScriptedOwner:
    """Answers each `report` with the next step of its script, or raises that step. Without steps, it is dead."""

    def __init__(self, *script: Report | BaseException) -> None:
        self._script = list(script)
        self.calls: list[str] = []

    def add(self, chunk: Chunk) -> None:
        self.calls.append("add")

    def report(self, received: int, timeout: float) -> Report:
        step = self._script.pop(0)
        if isinstance(step, BaseException):
            raise step
        return step

    def stop(self) -> Stopped:
        self.calls.append("stop")
        if not self._script:
            raise ActorDiedError("The cell server has died.")
        return Stopped(dropped=1)

    def drop_written(self, count: int, *, is_writing: bool) -> None:
        self.calls.append("drop_written")

    def stop_element(self, element: int) -> None:
        self.calls.append("stop_element")

    def wake(self) -> None:
        self.calls.append("wake")

    def set_consumed(self, count: float) -> None:
        self.calls.append("set_consumed")

    def conclude(self, conclusion: Conclusion) -> None:
        self.calls.append("conclude")

    def describe(self, description: NewHashes) -> bool:
        return True

    def settle(self, is_success: bool) -> Saved:
        self.calls.append("settle as a success" if is_success else "settle")
        return Saved(can_resume=not is_success)

    def drop_results(self) -> None:
        self.calls.append("drop_results")


@pytest.fixture
def session(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Session]:
    """The session of a driver, without a node behind its socket."""
    monkeypatch.setenv("RUSTRAY_DATA_DIR", str(tmp_path))
    ours, theirs = socket.socketpair()
    made = Session(NodeBackend(ours))
    monkeypatch.setattr(run_module, "current_or_none", lambda: made)
    monkeypatch.setattr(
        needless, "ASK_S", math.inf
    )  # a slow hash would take a report from the owner's script
    with ours, theirs:
        yield made


def new_run(
    session: Session, owner: ScriptedOwner, inputs: Sequence[object] = range(4), *, block: bool = True
) -> MapRun:
    work = Work(Subject("fit", abs), abs, functools.partial(FunctionCaller, False), content=b"fit")
    layout = Layout("fit", len(inputs), expected=len(inputs))
    spec = RunSpec(work, Inputs(inputs), layout, TaskOptions(), MapOptions(block=block))
    return MapRun(session, spec, OwnerSite(lambda *_request: owner, is_detached=True))


def test_a_success_is_settled_before_the_owner_drops_it(session: Session) -> None:
    owner = ScriptedOwner(finished(range(2)), finished(range(2, 4), Status.DONE))
    run = new_run(session, owner)
    run.run()
    assert list(MapResults(run.state)) == [0, 1, 2, 3]
    assert owner.calls == ["add", "settle as a success", "drop_results"]


def test_a_stop_keeps_the_values_that_finish_during_it(session: Session) -> None:
    owner = ScriptedOwner(finished(range(2)), KeyboardInterrupt(), finished(range(2, 3), Status.STOPPED))
    run = new_run(session, owner)
    with pytest.raises(KeyboardInterrupt) as raised:
        run.run()
    assert raised.value.results[:3] == [0, 1, 2]
    assert progress.summary(run.state) == "3 of 4 done, 1 stopped"
    assert "run it again with resume=True" in raised.value.__notes__[-1]
    assert owner.calls == ["add", "stop", "settle", "drop_results", "conclude"]


class WorkingOwner(ScriptedOwner):
    """Finishes its oldest chunk whenever the driver waits."""

    def __init__(self) -> None:
        super().__init__()
        self.chunks: list[Chunk] = []
        self.most_waiting = 0
        self.last_label: object = None

    def add(self, chunk: Chunk) -> None:
        self.chunks.append(chunk)
        self.most_waiting = max(self.most_waiting, sum(len(waiting.indices) for waiting in self.chunks))
        self.last_label = [self.last_label, *chunk.labels][-1]

    def report(self, received: int, timeout: float) -> Report:
        if not timeout:
            return Report()
        chunk = self.chunks.pop(0)
        return finished(chunk.indices, Status.DONE if chunk.is_last else Status.RUNNING)


@pytest.mark.parametrize("container", [list, iter])
def test_a_loop_reads_few_inputs_ahead_and_frees_them(
    session: Session, monkeypatch: pytest.MonkeyPatch, container: type
) -> None:
    monkeypatch.setattr(inputs_module, "CHUNK_BYTES", 10_000)
    monkeypatch.setattr(loop_feeder, "CHUNK_BYTES", 10_000)
    monkeypatch.setattr(loop_feeder, "AHEAD_BYTES", 40_000)
    texts = [(number, "x" * 2000) for number in range(100)]
    inputs = Inputs(container(texts), expected=100)
    work = Work(Subject("fit", abs), abs, functools.partial(FunctionCaller, False), content=b"fit")
    layout = Layout("fit", inputs.total, outputs=("value",), expected=100, kind=LoopKind("for text in texts"))
    owner = WorkingOwner()
    spec = RunSpec(work, inputs, layout, TaskOptions(), MapOptions())
    run = LoopRun(session, spec, OwnerSite(lambda *_request: owner, is_detached=True))
    run.run()
    assert run.state.done == 100
    assert owner.most_waiting <= 20
    assert owner.last_label == "iteration 99"
    assert (run.state.inputs[99] is texts[99]) is (container is list)


class HashingOwner(ScriptedOwner):
    """Collects the hashes of the inputs. `early` counts those that have arrived before its last report."""

    def __init__(self, *script: Report | BaseException) -> None:
        super().__init__(*script)
        self.names: list[object] = []
        self.early = 0

    def add(self, chunk: Chunk) -> None:
        if chunk.description is not None:
            self.describe(chunk.description)

    def describe(self, description: NewHashes) -> bool:
        self.names += [name for inputs in description.inputs for name in inputs.names]
        return True

    def report(self, received: int, timeout: float) -> Report:
        if not timeout and "stop" not in self.calls:
            return Report()
        self.early = len(self.names)
        return super().report(received, timeout)


TEXTS = ["a", ("b", 1), ["c"], "d"]


@pytest.fixture
def stays_young(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(map_values, "YOUNG_LOOP_S", math.inf)
    monkeypatch.setattr(describer.saver, "SAVE_S", 0.0)
    monkeypatch.setattr(describer, "SLOW_SHARE", 0.0)
    monkeypatch.setattr(describer, "HASHING_S", math.inf)


def run_loop(
    session: Session, owner: ScriptedOwner, values: Iterable[object], *, resume: bool = False
) -> None:
    inputs = Inputs(values, expected=4)
    work = Work(Subject("fit", abs), abs, functools.partial(FunctionCaller, False), content=b"fit")
    layout = Layout(
        "fit", inputs.total, expected=4, kind=LoopKind("for text in texts", has_only_writes=False)
    )
    spec = RunSpec(work, inputs, layout, TaskOptions(), MapOptions(resume=resume))
    with contextlib.suppress(KeyboardInterrupt):
        LoopRun(session, spec, OwnerSite(lambda *_request: owner, is_detached=True)).run()


def succeeding() -> HashingOwner:
    return HashingOwner(finished(range(2)), finished(range(2, 4), Status.DONE))


@pytest.mark.usefixtures("stays_young")
@pytest.mark.parametrize("container", [list, iter])
def test_a_young_loop_that_succeeds_hashes_no_constant(
    session: Session, monkeypatch: pytest.MonkeyPatch, container: type
) -> None:
    monkeypatch.delattr(Fingerprint, "key_of_value")
    owner = succeeding()
    run_loop(session, owner, container(["a", ("b", 1), 2, "d"]))
    assert owner.names == []


@pytest.mark.usefixtures("stays_young")
@pytest.mark.parametrize("container", [list, iter])
@pytest.mark.parametrize("end", ["failure", "stop", "restart"])
def test_a_young_loop_sends_its_hashes_unless_it_succeeds(
    session: Session, monkeypatch: pytest.MonkeyPatch, container: type, end: str
) -> None:
    resumed = succeeding()
    run_loop(session, resumed, container(TEXTS), resume=True)
    assert resumed.early == 4
    monkeypatch.setattr(run_module, "is_restart", lambda: end == "restart")
    if end == "failure":
        failed = Piece(range(3, 4), Outcome([None], array("d", [1.0])), 0, {3: pack_error(KeyError(), "fit")})
        owner = HashingOwner(finished(range(3)), Report(Status.DONE, [failed]))
    else:
        owner = HashingOwner(finished(range(3)), KeyboardInterrupt(), finished(range(3, 4), Status.STOPPED))
    run_loop(session, owner, container(TEXTS))
    assert (owner.early, owner.names) == (0, resumed.names)


@pytest.mark.usefixtures("stays_young")
@pytest.mark.parametrize("reason", ["age", "memory", "another machine"])
def test_these_loops_send_their_hashes_while_they_run(
    session: Session, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    if reason == "age":
        monkeypatch.setattr(map_values, "YOUNG_LOOP_S", 0.0)
    elif reason == "memory":
        monkeypatch.setattr(map_values, "LARGE_LOOP_BYTES", 3)
    else:
        monkeypatch.setattr("rustray._maps.saved.driver.works_in_copy", lambda *_run: True)
    owner = succeeding()
    run_loop(session, owner, iter("abcd"))
    assert owner.early == 4


class EndingOwner(HashingOwner):
    """The run ends while the driver hashes. Each further report repeats the end."""

    def __init__(self, end: Report) -> None:
        super().__init__()
        self.end = end
        self.reports = 0

    def report(self, received: int, timeout: float) -> Report:
        self.reports += 1
        return self.end if self.reports > 1 else Report()


@pytest.mark.usefixtures("stays_young")
@pytest.mark.parametrize("needs_hashes", [False, True])
def test_a_success_waits_for_a_begun_hash_only_if_the_owner_needs_it(
    session: Session, monkeypatch: pytest.MonkeyPatch, needs_hashes: bool
) -> None:
    monkeypatch.setattr(map_values, "YOUNG_LOOP_S", 0.0)
    monkeypatch.setattr(needless, "ASK_S", 0.0)
    monkeypatch.setattr(inputs_module, "READ_S", math.inf)  # the owner ends after the first chunk
    end = dataclasses.replace(finished(range(4), Status.DONE), uses_disk=True, needs_hashes=needs_hashes)
    owner = EndingOwner(end)
    run_loop(session, owner, [["a"], ["b"], ["c"], ["d"]])
    assert len(owner.names) == (4 if needs_hashes else 0)


def test_a_stop_from_elsewhere_is_an_error_for_the_caller(session: Session) -> None:
    run = new_run(session, ScriptedOwner(finished(range(1), Status.STOPPED)))
    run.run()
    with pytest.raises(rustray.errors.MapError, match="1 of 4 done, 3 stopped"):
        MapResults(run.state).wait()


def test_a_restart_leaves_the_job_and_its_results_to_the_next_kernel(
    session: Session, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_module, "is_restart", lambda: True)
    owner = ScriptedOwner(finished(range(2)), KeyboardInterrupt())
    run = new_run(session, owner)
    with pytest.raises(KeyboardInterrupt) as raised:
        run.run()
    assert raised.value.__notes__ == ["fit continues in the cluster. To get its results: %rustray attach"]
    assert run.state.has_ended and run.state.report.status is Status.LEFT
    assert owner.calls == ["add", "conclude"]


def test_a_dead_owner_leaves_the_received_values(session: Session) -> None:
    run = new_run(session, ScriptedOwner(finished(range(2)), ActorDiedError("The cell server has died.")))
    with pytest.raises(ActorDiedError) as raised:
        run.run()
    assert raised.value.results[:2] == [0, 1]
    assert raised.value.__notes__[0] == "fit could not be stopped: The cell server has died."
    assert "resume" not in raised.value.__notes__[-1]  # nobody has confirmed that the values are saved


def test_a_lost_node_is_not_asked_to_stop(session: Session) -> None:
    owner = ScriptedOwner(finished(range(2)), SessionError("The node has ended."))
    run = new_run(session, owner)
    session.link.lost_node = True
    with pytest.raises(SessionError) as raised:
        run.run()
    assert progress.summary(run.state) == "2 of 4 done, 2 missing"
    assert "0 values are saved." in raised.value.__notes__[-1]
    assert "stop" not in owner.calls


def test_a_background_map_reports_its_dead_owner_when_it_is_read(session: Session) -> None:
    owner = ScriptedOwner(finished(range(2)), ActorDiedError("The cell server has died."))
    run = new_run(session, owner, block=False)
    run.run()
    with pytest.raises(ActorDiedError):
        MapResults(run.state).wait()
    assert run.state.done == 2 and "drop_results" not in owner.calls


def test_the_traceback_of_a_stop_does_not_keep_the_source_of_the_inputs(session: Session) -> None:
    class Source(list[int]):
        pass

    source = Source(range(4))
    is_alive = weakref.ref(source)
    run = new_run(session, ScriptedOwner(KeyboardInterrupt(), Report(Status.STOPPED)), source)
    del source
    with pytest.raises(KeyboardInterrupt) as raised:
        run.run()
    gc.collect()
    assert raised.value.__traceback__ is not None and is_alive() is None


def test_the_traceback_of_a_failed_input_does_not_keep_the_variables(session: Session) -> None:
    class Table(list[int]):
        pass

    variables = {"table": Table()}
    is_alive = weakref.ref(variables["table"])
    subject = Subject("fit", abs, variables=variables)
    work = Work(subject, abs, functools.partial(FunctionCaller, False), content=b"fit")
    spec = RunSpec(work, Inputs(1 / x for x in [0]), Layout("fit", None), TaskOptions(), MapOptions())
    owner = ScriptedOwner(Report(Status.STOPPED))
    run = MapRun(session, spec, OwnerSite(lambda *_request: owner, is_detached=True))
    del variables, subject, work, spec
    with pytest.raises(ZeroDivisionError) as raised:
        run.run()
    gc.collect()
    assert raised.value.__traceback__ is not None and is_alive() is None


def test_only_its_methods_assign_the_attributes_of_a_map_state() -> None:
    attributes = vars(MapState(Layout("fit", 1), started=0.0)).keys()
    assignments = []
    for path in Path(rustray.__file__).parent.rglob("*.py"):
        source = path.read_text()
        if "_maps" not in source or "class MapState" in source:
            continue
        for node in ast.walk(ast.parse(source)):
            if not isinstance(getattr(node, "ctx", None), ast.Store | ast.Del):
                continue
            target = node.value if isinstance(node, ast.Subscript) else node
            is_attribute = isinstance(target, ast.Attribute) and target.attr in attributes
            if is_attribute and ast.unparse(target.value).endswith("state"):
                assignments.append(f"{path.name}:{node.lineno}")
    assert not assignments


def run_over(
    session: Session,
    owner: ScriptedOwner,
    values: Iterator[object],
    *,
    loop: str = "for x in xs",
    is_remote: bool = False,
    outputs: tuple[str, ...] = ("value",),
) -> MapRun:
    work = Work(Subject("fit", abs), abs, functools.partial(FunctionCaller, False), content=b"fit")
    kind = LoopKind(loop, has_only_writes=len(outputs) == 1) if loop else MAP
    layout = Layout("fit", None, outputs=outputs, kind=kind)
    inputs = Inputs(values)
    inputs.holds_errors = bool(loop)
    spec = RunSpec(work, inputs, layout, TaskOptions(), MapOptions())
    site = OwnerSite(lambda *_request: owner, is_detached=True, keep=list if is_remote else None)
    return (LoopRun if loop else MapRun)(session, spec, site)


@pytest.mark.parametrize(
    ("value", "loop", "ahead"),
    [
        ((1, 2), "for", 100),
        ("x" * 1000, "for", 10),
        ({"text": "x" * 100, "more": "y" * 100}, "for", 45),
        (bytes(9000), "for", 2),
        ((1, 2), "", 2),
    ],
    ids=["small", "text", "row", "large", "map"],
)
def test_a_loop_sends_small_inputs_ahead_even_from_a_slow_iterator(
    session: Session, monkeypatch: pytest.MonkeyPatch, value: object, loop: str, ahead: int
) -> None:
    monkeypatch.setattr(loop_feeder, "MAX_CHUNK", 100)
    monkeypatch.setattr(loop_feeder, "CHUNK_BYTES", 10_000)
    monkeypatch.setattr(inputs_module, "READ_S", -1.0)
    owner = WorkingOwner()
    run = run_over(session, owner, iter([value] * 200), loop=loop)
    while run._feed():
        pass
    assert [len(chunk.indices) for chunk in owner.chunks] == [1] * ahead


@pytest.mark.parametrize(("is_remote", "is_long"), [(True, True), (True, False), (False, True)])
def test_a_long_remote_run_needs_the_laptop_until_its_inputs_are_sent(
    session: Session, monkeypatch: pytest.MonkeyPatch, is_remote: bool, is_long: bool
) -> None:
    monkeypatch.setattr(feeder, "LONG_RUN_S", 0.0 if is_long else float("inf"))
    monkeypatch.setattr(inputs_module, "READ_S", -1.0)
    run = run_over(session, WorkingOwner(), iter(range(3)), is_remote=is_remote)
    shown = set()
    while run._feed():
        shown.update(progress.sentences(run.state))
    assert (feeder.NEEDS_LAPTOP in shown) is (is_remote and is_long)
    assert not progress.sentences(run.state)


@pytest.mark.parametrize(
    ("error", "loop", "written"),
    [(ValueError, "for", 20), (OptionError, "for", 0), (KeyboardInterrupt, "for", 0), (ValueError, "", 0)],
)
def test_an_error_of_a_loops_iterator_waits_for_the_earlier_writes(
    session: Session, error: type[BaseException], loop: str, written: int
) -> None:
    def values() -> Iterator[int]:
        yield from range(20 if loop else 0)
        raise error("no more inputs")

    def write_one() -> bool:
        state.set_written(min(state.loop.written + 1, state.done), is_writing=False)
        return state.loop.written < state.done

    run = run_over(session, WorkingOwner(), values(), loop=loop, outputs=())
    state = run.state
    with pytest.raises(error, match="no more inputs"):
        run.run(on_rows=write_one) if isinstance(run, LoopRun) else run.run()
    assert state.loop.written == written and not state.is_success
