"""Names the Slurm jobs whose end has made the work of a run start again."""

from __future__ import annotations

from collections.abc import Callable

from rustray._base.model.launches import SILENT_S, Launch
from rustray._base.wire.messages.queries import ListLaunches
from rustray._maps.records import LostJobNote
from rustray._runtime.client.records import LostWorker

ASK_EVERY_S = 2.0
MAX_NAMED = 5
UNKNOWN = "its node has ended"


class LostJobs:
    """The jobs in which a run has lost workers. `query_soon` is the method of `Requests`.

    Slurm signals all processes of a job at once, so the owner may only learn that a worker was killed. That could also
    be a crash of the user's code. Such a job is named only if its launcher then reports that it has ended.
    """

    def __init__(self, query_soon: Callable[[ListLaunches, Callable[[list[Launch]], object]], None]) -> None:
        self._query_soon = query_soon
        self._losses: set[LostWorker] = set()
        self._reasons: dict[str, str] = {}  # by job
        self._asked_until: dict[str, float] = {}  # the jobs whose reason may still come
        self._next_query = 0.0
        self._launches: list[Launch] = []

    def add(self, loss: LostWorker, now: float) -> None:
        if loss not in self._losses:
            self._losses.add(loss)
            self._asked_until[loss.slurm_job] = now + SILENT_S
            if loss.with_node:
                self._reasons.setdefault(loss.slurm_job, UNKNOWN)

    def notes(self, now: float) -> list[LostJobNote]:
        """Return one note for each reason. Ask the head for the reasons that are missing."""
        for job, until in list(self._asked_until.items()):
            reason = next((launch.ended[job] for launch in self._launches if job in launch.ended), "")
            if reason:
                self._reasons[job] = reason
            if reason or now > until:
                del self._asked_until[job]
        if self._asked_until and now >= self._next_query:
            self._next_query = now + ASK_EVERY_S
            self._query_soon(ListLaunches(), self._on_launches)
        notes = []
        for reason in dict.fromkeys(self._reasons.values()):
            jobs = [job for job in self._reasons if self._reasons[job] == reason]
            more = f" and {len(jobs) - MAX_NAMED} more" if len(jobs) > MAX_NAMED else ""
            names = ", ".join(jobs[:MAX_NAMED]) + more
            notes.append(LostJobNote(f"Slurm job {names}: {reason}. Its unfinished work starts again."))
        return notes

    def _on_launches(self, launches: list[Launch]) -> None:
        self._launches = launches
