"""The state of a global generator shows whether the program has seeded it."""

from __future__ import annotations

import random
from collections.abc import Iterator

import numpy as np
import pytest

from rustray._integrations.random_origins import Seeded, SeedOrigins


@pytest.fixture(autouse=True)
def unseeded() -> Iterator[None]:
    bits = np.random.get_bit_generator()
    state = random.getstate()
    np.random.set_bit_generator(np.random.MT19937())
    random.seed(int.from_bytes(random.Random(0).randbytes(624 * 4)))  # as long as the system's key
    yield
    np.random.set_bit_generator(bits)
    random.setstate(state)


@pytest.mark.parametrize(
    ("before", "after", "python", "numpy"),
    [
        ("", "", Seeded.NO, Seeded.NO),
        ("random.random(); np.random.rand()", "", Seeded.NO, Seeded.NO),
        ("", "random.randbytes(10**6); np.random.normal(size=10**5)", Seeded.NO, Seeded.NO),
        ("", "random.Random(1).random(); np.random.default_rng(1).random()", Seeded.NO, Seeded.NO),
        ("", "old = random.getstate(); random.seed(1); random.setstate(old)", Seeded.NO, Seeded.NO),
        ("random.seed(0)", "", Seeded.YES, Seeded.NO),
        ("random.seed('text'); random.randbytes(10**5)", "", Seeded.YES, Seeded.NO),
        ("", "random.seed(1); random.randbytes(10**6)", Seeded.YES, Seeded.NO),
        ("np.random.seed(0)", "", Seeded.NO, Seeded.YES),
        ("", "np.random.set_bit_generator(np.random.PCG64(1))", Seeded.NO, Seeded.YES),
        ("", "np.random.set_state(np.random.RandomState(1).get_state())", Seeded.NO, Seeded.PERHAPS),
    ],
)
def test_code_before_and_after_the_first_look(before: str, after: str, python: Seeded, numpy: Seeded) -> None:
    exec(before, {"random": random, "np": np})
    origins = SeedOrigins()
    exec(after, {"random": random, "np": np})
    for _ in range(2):
        assert origins.is_seeded("random") is python
        assert origins.is_seeded("numpy.random") is numpy


def test_the_seeds_that_the_verdict_may_overlook() -> None:
    random.random()
    origins = SeedOrigins()
    random.randbytes(1000)
    assert list(filter(origins.may_overlook_seed, ["random", "numpy.random", "torch"])) == ["torch"]

    random.seed(0)
    random.randbytes(10**6)
    origins = SeedOrigins()
    assert origins.is_seeded("random") is Seeded.NO and origins.may_overlook_seed("random")
