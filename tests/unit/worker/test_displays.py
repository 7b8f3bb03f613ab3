"""The order in which a worker sends the displays of its tasks."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

from rustray.client.records import Running
from rustray.worker.output import TaskOutput


class RecordingChannel:
    """Keeps the texts that a task sends."""

    client = 7

    def __init__(self) -> None:
        self.texts: list[str] = []

    def log(self, kind: str, text: str, _number: int, _pid: int = 0) -> None:
        self.texts.append(json.loads(text)["data"]["text/plain"] if kind == "update_display_data" else text)

    def flush(self) -> None:
        pass


def test_updates_are_sent_in_order_and_before_the_output_of_nested_tasks() -> None:
    channel: Any = RecordingChannel()
    task = Running(channel, 1, "parent")
    output = TaskOutput(lambda: None, {channel.client: channel})
    for display, text in (("a", "a 1"), ("b", "b 1"), ("a", "a 2")):
        content = {"data": {"text/plain": text}, "metadata": {}, "transient": {"display_id": display}}
        output.publish("update_display_data", content, task)
    nested = SimpleNamespace(parent=(channel.client, task.number))
    output.forward("stdout", "nested\n", "child", 5, nested)
    assert channel.texts == ["b 1", "a 2", "nested\n"]
