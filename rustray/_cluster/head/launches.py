"""The latest report of the launcher process. It is repeated every few seconds, so a new leader soon has it, too."""

from __future__ import annotations

from rustray._base.model.launches import SBATCH_OPTIONS, Launch
from rustray._base.text import amounts
from rustray._base.wire.messages.queries import ReportLaunches
from rustray._cluster.head.commits import Part, Responder, Shared
from rustray._cluster.head.leases import Leases

SILENT_S = 180.0
"""A launcher process that has not reported for this time has probably been killed. Login nodes kill long processes."""


class Launches(Part):
    """Keeps the report for explanations, and fails the tasks and actors that are too large for all jobs."""

    def __init__(self, shared: Shared, leases: Leases) -> None:
        super().__init__(shared)
        self._leases = leases
        self._launches: list[Launch] = []
        self._reported = 0.0

    def current(self) -> list[Launch]:
        if self._now() - self._reported < SILENT_S:
            return self._launches
        problem = (
            "the launcher process no longer reports. To start it again, repeat 'rustray scale' or 'init'"
        )
        return [Launch(launch.on, [], problem) for launch in self._launches]

    def on_report(self, query: ReportLaunches, answer: Responder) -> None:
        self._launches = query.launches
        self._reported = self._now()
        answer(None)
        if self._launches and all(launch.size for launch in self._launches):
            for row in self._status.waiting():
                if row["infeasible"] and (text := self._too_large(row["request"])):
                    self._leases.refuse(row["key"], row["client"], text)

    def _too_large(self, request: dict[str, float]) -> str:
        """Return the reason and the advice if no launcher's jobs are large enough. Otherwise return ""."""
        for launch in self._launches:
            size = launch.size
            lacking = [name for name in SBATCH_OPTIONS if request.get(name, 0.0) > size.get(name, 0.0)]
            if not lacking:
                return ""
        asked = amounts({name: request[name] for name in lacking})
        present = amounts({name: size.get(name, 0.0) for name in lacking})
        options = " and ".join(SBATCH_OPTIONS[name] for name in lacking)
        return (
            f"it asks for {asked}, and the jobs on {launch.on} have {present}. Request less. Or stop the cluster, "
            f"and start larger jobs with {options}. Options of sbatch follow '--' in '%rustray init' and "
            "'rustray scale'."
        )
