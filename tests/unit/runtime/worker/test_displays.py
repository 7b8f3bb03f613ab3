"""The order in which a worker sends the displays of its tasks."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

from rustray._base.wire.messages.tasks import Printed
from rustray._runtime.client.records import Running
from rustray._runtime.worker.output import TaskOutput


class RecordingChannel:
    """Keeps the texts that a task sends."""

    client = 7

    def __init__(self) -> None:
        self.texts: list[str] = []
        self.elements: list[int | None] = []

    def notify(self, _number: int, printed: Printed) -> None:
        is_update = printed.kind == "update_display_data"
        self.texts.append(json.loads(printed.text)["data"]["text/plain"] if is_update else printed.text)
        self.elements.append(printed.element)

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
    output.forward(Printed("stdout", "nested\n", 5), "child", nested)
    assert channel.texts == ["b 1", "a 2", "nested\n"]


def test_an_unfinished_line_stays_with_its_element() -> None:
    channel: Any = RecordingChannel()
    task = Running(channel, 1, "fit")
    stdout = TaskOutput(lambda: task, {}).stdout
    task.find_element = lambda: 3
    stdout.write("begun")
    task.find_element = lambda: 4
    stdout.write("whole\n")
    assert (channel.texts, channel.elements) == (["begun\r\n", "whole\n"], [3, 4])


def test_the_element_of_a_nested_map_is_replaced() -> None:
    channel: Any = RecordingChannel()
    task = Running(channel, 1, "outer", only_element=2)
    TaskOutput(lambda: task, {}).forward(Printed("stdout", "nested\n", 5, element=900), "inner", None)
    assert channel.elements == [2]
