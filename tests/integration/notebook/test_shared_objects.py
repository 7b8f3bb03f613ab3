"""A line names the variables that share an object, but arrive with separate copies of it."""

from __future__ import annotations

from tests.support.notebook import Notebook

CLASS = """%reset -f
import json
class Model:
    def __init__(self, weights): self.weights = weights
    def __getstate__(self): return json.dumps(self.weights)
    def __setstate__(self, text): self.weights = json.loads(text)
"""
APART = "`a` and `b` shared an object, but have arrived with separate copies of it."


def test_on_the_way_to_a_worker(notebook: Notebook) -> None:
    notebook.run(CLASS + "a = Model([1])\nb = Model(a.weights)\ndef read(): return b.weights")
    assert APART in notebook.run("%%remote\na.weights, read()").text["stderr"]
    assert APART not in notebook.run("%%remote\na.weights").text["stderr"]
    try:
        assert APART in notebook.run("%%remote -w shared\na.weights, b.weights").text["stderr"]
    finally:
        notebook.run("%rustray close shared")


def test_on_the_way_back(notebook: Notebook) -> None:
    notebook.run(CLASS)
    assert APART in notebook.run("%%remote\na = Model([1])\nb = Model(a.weights)").text["stderr"]
    assert APART in notebook.run("%%remote\nb = Model(a.weights)").text["stderr"]
    assert APART not in notebook.run("%%remote\nb = [a.weights]").text["stderr"]


def test_between_two_cells(notebook: Notebook) -> None:
    notebook.run(CLASS + "class OnGpu(Model):\n    def __dlpack_device__(self): return 2, 0")
    assert "Not copied" in notebook.run("%%remote\na = OnGpu([1])\nb = OnGpu(a.weights)").text["stderr"]
    assert APART in notebook.run("%%remote\na.weights, b.weights").text["stderr"]
    assert APART in notebook.run("%rustray get a").text["stderr"]


def test_a_variable_that_cannot_be_sent_names_the_workspace(notebook: Notebook) -> None:
    notebook.run("import threading\nlock = threading.Lock()")
    assert "Create `lock` in the cell that uses it, or in a workspace" in notebook.run("%%remote\nlock").error
