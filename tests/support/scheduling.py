"""Distributes the test files to the processes of pytest-xdist, if pytest runs with ``--dist loadfile``.

By default, xdist starts the files with the most tests first. The slowest files have few tests. They would start last,
and the other processes would be idle. Here the files start in the order of their paths. So the tests with real
processes run first, and the short unit tests fill the gaps at the end.
"""

from __future__ import annotations

import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling

SHARED_FIXTURES = (
    "tests/browser/",
    "tests/integration/actor_failures/",
    "tests/integration/actors/",
    "tests/integration/failures/",
    "tests/integration/maps/",
    "tests/integration/partitions/",
    "tests/integration/processes/",
    "tests/integration/sessions/",
    "tests/integration/tasks/",
    "tests/jupyter_server/",
)
"""Packages whose files share a cluster, network or browser. One process runs each package, so these start once."""
SPLIT_FILES = ("tests/unit/loops/test_rules.py",)
"""Long files near the end of the order. All processes share their tests, so that none is idle."""


class Scheduling(LoadFileScheduling):
    def __init__(self, config: pytest.Config, log: Producer) -> None:
        super().__init__(config, log)
        config.option.loadscopereorder = False

    def _split_scope(self, nodeid: str) -> str:
        """Return the package or file whose tests must run in the same process as this test."""
        path = super()._split_scope(nodeid)
        if path in SPLIT_FILES:
            return nodeid
        return next((package for package in SHARED_FIXTURES if path.startswith(package)), path)
