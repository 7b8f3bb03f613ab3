"""A file that a task is still writing is never replaced by an earlier state of itself."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from rustray._base.system.watch import FolderWatch
from rustray._runtime.project import file_server, files
from rustray._runtime.project.copies import ProjectCopy
from rustray._runtime.project.file_server import ProjectFileServer, Version

PATH = "/project/log.txt"


class Node:
    """A copy, with a file server in the same process. `log` is the file that a task writes."""

    def __init__(self) -> None:
        self.server = ProjectFileServer("project")
        self.watch = FolderWatch()
        self.copy = ProjectCopy("copy", self)
        self.copy.update(self.watch)
        self.record = Path(self.copy.top).with_name("record")
        self.log = Path(self.copy.top + PATH)
        self.log.parent.mkdir()

    def call(self, method: Callable[..., Any], *arguments: object) -> Any:
        return method(self.server, *arguments)

    def sent(self) -> list[bytes]:
        """Return the contents that wait for the program. More than one is a conflict."""
        collected = self.server.collect(1, [], Version())
        return [collected.contents[written.file.digest] for written in collected.writes]


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    for module in (files, file_server):
        monkeypatch.setattr(module, "projects_folder", lambda: str(tmp_path.resolve()))
    monkeypatch.setattr(ProjectFileServer, "_end_when_idle", lambda _self: None)
    node = Node()
    yield node
    node.watch.close()
    node.server.__ray_shutdown__()


@pytest.mark.parametrize("changes_again", [False, True])
def test_after_a_worker_was_killed_before_it_recorded_what_it_sent(node: Node, changes_again: bool) -> None:
    before = node.record.read_bytes()
    with node.log.open("wb", buffering=0) as log:
        log.write(b"1")
        node.copy.send(node.watch)
        node.record.write_bytes(before)
        if changes_again:
            log.write(b"2")
        ProjectCopy("copy", node).update(node.watch)
        log.write(b"3")
    node.copy.update(node.watch)
    content = b"123" if changes_again else b"13"
    assert node.log.read_bytes() == content
    assert node.sent() == [content]


def test_after_the_program_gave_an_earlier_state_to_a_new_file_server(node: Node) -> None:
    with node.log.open("wb", buffering=0) as log:
        log.write(b"1")
        node.copy.send(node.watch)
        received = node.server.collect(1, [], Version())
        log.write(b"2")
        node.copy.send(node.watch)

        node.server._claim.release()
        node.server = ProjectFileServer("project")
        version, _files = node.server.changes(Version())
        earlier = received.changed[PATH]._replace(is_written=False)
        node.server.update(version.id, [], {PATH: earlier}, received.contents, {})
        node.copy.update(node.watch)
        log.write(b"3")
    node.copy.update(node.watch)
    assert node.log.read_bytes() == b"123"
    assert node.sent() == [b"123"]
