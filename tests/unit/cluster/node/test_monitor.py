"""When a node without leases sends its samples."""

from __future__ import annotations

from unittest import mock

from rustray._base.metrics.functions import Ran
from rustray._base.wire.messages.client_node import TasksRan
from rustray._cluster.node.metrics import MetricsCollector
from rustray._cluster.node.monitor import SAMPLE_S, Monitor


def test_the_last_report_of_a_worker_does_not_wait_for_an_idle_sample() -> None:
    node = mock.Mock(task_metrics=MetricsCollector(mock.Mock(workers={})), leases=mock.Mock(are_active=False))
    node.store.spill_folder = "/"
    monitor = Monitor(node)
    with mock.patch.object(monitor, "_sample") as sample:
        monitor.tick(0.0)
        monitor.tick(SAMPLE_S)
        assert sample.call_count == 1
        node.task_metrics.on_tasks_ran(TasksRan([Ran("f", {0: 5}, 0.0, 0, 0.0, 0.0, 0, 0)], [], 0, [], 5), 1)
        monitor.tick(SAMPLE_S)
        assert sample.call_count == 2
    monitor.stop()
