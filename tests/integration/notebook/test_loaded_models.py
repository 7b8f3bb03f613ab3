"""A worker keeps the `per_worker` values of a notebook, whatever other work it has run."""

from contextlib import closing
from pathlib import Path

from tests.support.notebook import OPEN, Notebook

MODEL = """
import uuid
def load():
    with open("weights.txt") as file:
        return file.read(), uuid.uuid4().hex
model = rustray.per_worker(load)
"""
CALL = "rustray.map(lambda _x: model(), [0])[0]"


def test_a_model_that_calls_open_stays_after_a_loop(tmp_path: Path) -> None:
    """A loop patches `open` in its worker, and the hash of the recipe contains this function."""
    (tmp_path / "weights.txt").write_text("1")
    with closing(Notebook()) as notebook:
        assert not notebook.run(OPEN.replace("--num-cpus 4", "--num-cpus 1")).error
        assert not notebook.run(f"%cd {tmp_path}\n{MODEL}").error
        first = notebook.run(CALL).value
        assert first.startswith("('1', ")
        assert not notebook.run("%%remote --map\nfor x in [0]:\n    model()").error
        assert [notebook.run(CALL).value for _ in range(2)] == [first, first]
