"""Keeps Dask from drawing the global random numbers of a task, or of the notebook whose seed repeats a loop."""

import random
import sys

from rustray._base import patches

_MODULES = (
    "dask.sizeof",
    "distributed.comm.core",
    "distributed.protocol.compression",
    "distributed.utils_comm",
)
"""They draw samples of each message, and delays. This happens in other threads, while a seeded task runs."""


def use_own_generator() -> None:
    generator = random.Random()
    for module in filter(None, map(sys.modules.get, _MODULES)):
        variables = vars(module)
        if variables.get("random") is random:
            patches.replace(module, "random", generator)
        if variables.get("randint") is random.randint:
            patches.replace(module, "randint", generator.randint)
