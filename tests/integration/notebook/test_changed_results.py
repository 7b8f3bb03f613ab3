"""The large values of a background loop keep the changes that later cells make."""

from tests.support.notebook import Notebook

LOOP = """%%remote --map -b -o field -o log
for n in range(8):
    field = np.full(300_000, n)
    log = [n]
"""
CHANGES = """
logs = list(log)
for array in field:
    array += 10
for entries in logs:
    entries.append(0)
assert [int(array[0]) for array in field] == rustray.map(np.max, field) == list(range(10, 18))
assert rustray.map(len, log) == [2] * 8 and log[0] is logs[0]
"""


def test_each_variable_of_a_row_keeps_its_changes(notebook: Notebook) -> None:
    for cell in "import numpy as np, rustray", LOOP, CHANGES:
        shown = notebook.run(cell)
        assert not shown.error, shown.error
