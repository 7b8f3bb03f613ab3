"""Everyday functions for `user_code.py`. Each takes a seed, and returns a number that depends only on that seed."""

from __future__ import annotations

import copy
import io
import json
import logging
from pathlib import Path
from typing import Any

import numpy as np

FILES = 1000


def heat(seed: int) -> Any:
    field = np.random.default_rng(seed).random((500, 500))
    for _ in range(30):
        neighbours = (
            np.roll(field, 1, 0) + np.roll(field, -1, 0) + np.roll(field, 1, 1) + np.roll(field, -1, 1)
        )
        field = field + 0.1 * (neighbours - 4 * field)
    return field.std()


def likelihood(seed: int) -> Any:
    x, y, error = np.random.default_rng(seed).random((3, 50_000))

    def log_likelihood(slope: float) -> Any:
        model = slope * x + 1
        variance = error**2 + 0.1 * model**2
        return -0.5 * np.sum((y - model) ** 2 / variance + np.log(variance))

    return max(map(log_likelihood, np.linspace(0, 1, 150)))


def gravity(seed: int) -> Any:
    def acceleration(places: Any) -> Any:
        dx, dy, dz = (axis[None, :] - axis[:, None] for axis in places)
        weight = (dx**2 + dy**2 + dz**2 + 0.01) ** -1.5
        return np.array([(distance * weight).sum(1) for distance in (dx, dy, dz)])

    places = np.random.default_rng(seed).random((3, 300))
    for _ in range(30):
        places += 1e-6 * acceleration(places)
    return places.std()


def bootstrap(seed: int) -> Any:
    generator = np.random.default_rng(seed)
    sample = generator.random(100_000)
    return np.mean([generator.choice(sample, len(sample)).std() for _ in range(50)])


def edges(seed: int) -> Any:
    def strength(image: Any) -> Any:
        down, right = np.gradient(image)
        return np.sqrt(down**2 + right**2).mean()

    image = np.random.default_rng(seed).random((512, 512))
    return sum(strength(image * gain) for gain in range(15))


def arrays(seed: int) -> Any:
    return sum(work(seed) for work in (heat, likelihood, gravity, bootstrap, edges))


def objects(seed: int) -> Any:
    return len(json.loads(json.dumps([{"id": number, "tags": [seed]} for number in range(20_000)])))


def deep_copies(seed: int) -> Any:
    return len(copy.deepcopy([{"a": [number, {"b": seed}], "c": str(number)} for number in range(5000)]))


def write_files() -> None:
    Path("texts").mkdir()
    for number in range(FILES):
        Path(f"texts/{number}.txt").write_text("word " * 100)


def files(_seed: int) -> Any:
    size = 0
    for number in range(FILES):
        with open(f"texts/{number}.txt") as file:
            size += len(file.read())
    return size


def log_lines(seed: int) -> Any:
    log = logging.Logger("steps")
    log.addHandler(logging.StreamHandler(text := io.StringIO()))
    for step in range(3000):
        log.info("step %d of %d", step, seed)
    return text.tell()
