"""Equal fills of two workers have equal hashes, and others differ."""

import datetime
import pickle
import threading

import numpy as np
import pandas as pd
import pytest

from rustray._changes.agreement import Agreement, fill_of, fills_of_memo

MAKERS = [
    lambda n: n,
    lambda n: 10 ** (5000 * n),
    lambda n: n / 3,
    lambda n: f"run {n}",
    lambda n: datetime.date(2020, n, 1),
    lambda n: [1, (2, {"a": n})],
    lambda n: {"a", "b", str(n)},
    lambda n: np.full((3, 2), n).T,
    lambda n: np.array(["a", n], object),
    lambda n: pd.DataFrame({"name": ["a"], "x": [n]}),
    lambda n: pd.Series([0.5, n]),
]


@pytest.mark.parametrize("make", MAKERS)
def test_only_another_value_differs(make):
    agreement = Agreement()
    assert not agreement.add(fill_of("lab.first", make(1)))
    assert not agreement.add(fill_of("lab.first", pickle.loads(pickle.dumps(make(1)))))
    assert not agreement.add(fill_of("lab.other", make(2)))
    assert agreement.add(fill_of("lab.first", make(2))) == "lab.first"


def test_models_and_their_keys_are_not_compared():
    assert not fill_of("lab.model", [1, threading.Lock()])
    assert list(fills_of_memo("lab.known", [(object(), 1), ("a", object()), ("b", 2)])) == ["lab.known['b']"]


def test_a_list_that_contains_itself_has_a_hash():
    endless = []
    endless.append(endless)
    assert fill_of("lab.endless", endless)
