"""A run names the Slurm jobs whose end has made its work start again."""

from __future__ import annotations

from rustray._base.model.ids import ClientNumber
from rustray._base.model.launches import Launch
from rustray._maps.job.lost_jobs import LostJobs
from rustray._runtime.client.records import LostWorker


def test_a_job_is_named_if_its_node_or_slurm_confirms_its_end() -> None:
    ended: dict[str, str] = {}
    jobs = LostJobs(lambda _query, then: then([Launch("slurm", [], ended=ended)]))
    for number, with_node in ((1, True), (2, False), (3, False)):
        jobs.add(LostWorker(ClientNumber(number), str(number), with_node), now=0.0)
    assert jobs.notes(0.0) == ["Slurm job 1: its node has ended. Its unfinished work starts again."]
    ended |= dict.fromkeys("124", "preempted by another job")  # in job 3, only the worker has crashed
    assert jobs.notes(10.0) == ["Slurm job 1, 2: preempted by another job. Its unfinished work starts again."]
