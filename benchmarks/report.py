"""Formats the results of compare.py as Markdown tables."""

from __future__ import annotations

import os
import platform
from importlib.metadata import PackageNotFoundError, version

import psutil
from measurements import LIMITS, METRICS, MILLION, Metric

Medians = dict[str, dict[str, float]]
"""The values by system and metric. The limits of the machine belong to the system "floor"."""
TITLES = {
    "rustray": "RustRay",
    "earlier": "RustRay, earlier",
    "ray": "Ray",
    "dask": "Dask",
    "pool": "process pool",
    "monarch": "Monarch",
    "dragon": "Dragon",
}
PACKAGES = {"rustray": "rustray", "ray": "ray", "dask": "distributed"}


def number(value: float | None) -> str:
    """Format a value with three significant digits, or as a whole number from 100 on."""
    if value is None:
        return ""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def ratio(metric: Metric, rustray: float | None, ray: float | None) -> str:
    """Return how many times better RustRay is than Ray."""
    if not rustray or not ray:
        return ""
    return f"{ray / rustray if metric.less_is_better else rustray / ray:.3g}x"


def comparison(results: Medians, names: list[str]) -> list[list[str]]:
    ours = ["rustray"] if {"rustray", "ray"} <= {*names} else []
    rows = [["", "unit", *(TITLES[name] for name in names), *(f"{TITLES[name]} to Ray" for name in ours)]]
    for key, metric in (METRICS | MILLION).items():
        values = {name: results.get(name, {}).get(key) for name in names}
        if any(values.values()):
            row = [metric.title, metric.unit, *(number(values[name]) for name in names)]
            rows.append(row + [ratio(metric, values[name], values["ray"]) for name in ours])
    return rows


def limits(results: Medians) -> list[list[str]]:
    rows = [["", "unit", "limit"]]
    return rows + [
        [LIMITS[key].title, LIMITS[key].unit, number(value)] for key, value in results["floor"].items()
    ]


def machine() -> str:
    with open("/proc/cpuinfo") as file:
        model = next((line.split(":")[1].strip() for line in file if line.startswith("model name")), "?")
    memory = psutil.virtual_memory().total / 2**30
    return f"{os.cpu_count()} cores ({model}), {memory:.0f} GiB, Python {platform.python_version()}"


def versions(names: list[str]) -> str:
    texts = []
    for name in names:
        try:
            texts.append(f"{TITLES[name]} {version(PACKAGES[name])}")
        except (KeyError, PackageNotFoundError):  # part of Python, or not installed as a package
            continue
    return ", ".join(texts)


def table(rows: list[list[str]]) -> str:
    """Format rows as a Markdown table that is also readable in a terminal."""
    widths = [max(3, *(len(row[column]) for row in rows)) for column in range(len(rows[0]))]
    rows = [
        [
            cell.ljust(width) if column < 2 else cell.rjust(width)
            for column, (cell, width) in enumerate(zip(row, widths, strict=True))
        ]
        for row in rows
    ]
    rule = ["-" * width if column < 2 else "-" * (width - 1) + ":" for column, width in enumerate(widths)]
    return "\n".join("| " + " | ".join(row) + " |" for row in [rows[0], rule, *rows[1:]])


def as_markdown(results: Medians, names: list[str]) -> str:
    return "\n\n".join(
        [f"{machine()}. {versions(names)}.", table(comparison(results, names)), table(limits(results))]
    )
