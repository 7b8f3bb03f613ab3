"""What the calls of an actor need on every backend."""

from __future__ import annotations

from typing import Protocol

from rustray.client.functions import Method
from rustray.client.objects import ObjectTable
from rustray.client.records import Entry, Target
from rustray.model.ids import ClientNumber


class KeepAlive:
    """Counts as a handle of an actor while a call is unanswered. Otherwise the actor could end before the call."""

    def __init__(self, objects: ObjectTable, entry: Entry) -> None:
        self._objects = objects
        self._entry = entry
        self.is_on = False

    def switch(self, on: bool) -> None:
        if on is not self.is_on:
            self.is_on = on
            (self._objects.pin if on else self._objects.unpin)((self._entry,))

    def use_entry(self, entry: Entry) -> None:
        """Replace the actor's entry. The caller has the lock."""
        before, self._entry = self._entry, entry
        if self.is_on and before is not entry:
            self._objects.pin((entry,))
            self._objects.unpin((before,))


class ActorTarget(Target, Protocol):
    """The calls of this process to one actor, on any backend."""

    methods: dict[str, Method]
    keep_alive: KeepAlive
    worker: ClientNumber  # client number of the actor's process, also after its end; 0 if it is unknown
    dead: bytes | None  # the packed error of all calls if the actor has died for good

    @property
    def unanswered(self) -> int: ...
    def kill(self, no_restart: bool) -> None: ...

    def on_dead(self, error: bytes) -> None:
        """The actor has died and does not restart."""

    def disconnect(self) -> None:
        """This process no longer has a handle, or its session has ended."""
