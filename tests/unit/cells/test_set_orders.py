"""Which sets of the notebook must have the same order in a worker."""

from pathlib import Path
from typing import Any

import pytest

from rustray._cells.code.cell_source import read_cell
from rustray._cells.code.set_orders import orders_in

NOTEBOOK = """
words, numbers, names, single = {"a", "b"}, {1, 2}, ["a", "b"], {"a"}
def of_global():
    return [len(word) for word in words]
def of_argument(text, items):
    return [text.count(item) for item in items]
def of_default(items=words):
    return list(items)
of_closure = (lambda items:
    lambda: list(items))(words)
def of_local():
    words = ["c"]
    return list(words)
class Model:
    def predict(self):
        for word in words:
            yield word
model = Model()
config, groups = {"words": words, "other": {"x", "y"}}, {"first": words}
class Tokens:
    __slots__ = ("words", "other")
    def vector(self):
        known = self.words
        return [len(word) for word in known]
tokens = Tokens()
tokens.words, tokens.other = words, {"x", "y"}
"""


def ordered(cell: str, folder: Path, *, with_positions: bool = True) -> list[str]:
    file = folder / "cell.py"
    file.write_text(NOTEBOOK)
    space: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(NOTEBOOK, file, "exec"), space)
    found = orders_in(read_cell(cell, "cell"), space).values()
    orders = [order for order in found if order.gives_positions is with_positions]
    return ["words" if order.members is space["words"] else repr(order.members) for order in orders]


@pytest.mark.parametrize(
    "cell",
    [
        "[text.count(word) for word in words]",
        "{word: k for k, word in enumerate(words)}",
        "' '.join(words)",
        "np.array(list(words))",
        "[*words]",
        "for word in tqdm(words): out.append(word)",
        "of_global()",
        "of_argument('ab', words)",
        "model.predict()",
        "of_argument('ab', items=config['words'])",
        "list(config.get('words'))",
        "first, second = config['words'], config['other']\nlist(first)",
        "for name, group in groups.items(): out += list(group)",
        "tokens.vector()",
        "for word in words: out[n] = len(word); n += 1",
        "of_default()",
        "of_closure()",
    ],
)
def test_a_sequence_needs_the_order(cell: str, tmp_path: Path) -> None:
    assert ordered(cell, tmp_path) == ["words"]


@pytest.mark.parametrize(
    "cell",
    [
        "for word in sorted(words): out.append(word)",
        "[word for word in names if word in words]",
        "[n for n in numbers], list(single)",
        "any(word in text for word in words)",
        "np.mean([len(word) for word in list(words)])",
        "{word.upper() for word in words}, {word: len(word) for word in tqdm(words)}",
        "for word in list(words): total += len(word)",
        "for word in words: found[word].append(1)",
        "for word in words: n += 1; found[word] = len(word)",
        "df[df.word.isin(list(words))]",
        "of_local(), of_argument(words, names)",
        "words = ['c']\nlist(words)",
    ],
)
def test_other_code_does_not(cell: str, tmp_path: Path) -> None:
    assert ordered(cell, tmp_path) == []


@pytest.mark.parametrize(
    ("cell", "expected"),
    [
        ("{word: len(word) for word in words}", ["words"]),
        ("for word in words: table[label][word] = 1", ["words"]),
        ("dict.fromkeys(config['words'])", ["words"]),
        ("for word in words: table[0] += len(word)", []),
        ("{word: 1 for word in sorted(words)}", []),
    ],
)
def test_the_keys_of_a_dict_get_the_order_too(cell: str, expected: list[str], tmp_path: Path) -> None:
    assert ordered(cell, tmp_path, with_positions=False) == expected
