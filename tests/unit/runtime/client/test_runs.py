"""The reports of runs."""

from __future__ import annotations

import math
import threading
from unittest.mock import Mock

from rustray._runtime.client.runs import RunReporter


def test_the_end_of_a_run_is_repeated_once_for_a_new_leader():
    requests = Mock(head=Mock(lost_since=None))
    reporter = RunReporter(Mock(ended=None), requests, threading.RLock())
    reporter.end(Mock(), is_success=False)
    assert requests.notify_head.call_count == 1
    for _ in range(2):
        reporter.tick(math.inf)
        assert requests.notify_head.call_count == 2
