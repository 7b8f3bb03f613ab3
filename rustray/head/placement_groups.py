"""Placement groups: queries from clients, replicated records, and reservations of the scheduler.

The scheduler selects nodes for each group, and the head commits the result to the replicated state. A group ends with
the job or actor that created it. When a command ends the creator, its result has the group in "groups_removed".
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Any

from rustray.errors import OptionError, PlacementGroupNotFoundError, RustRayError, error_packing
from rustray.head import commands, records
from rustray.head.commits import Part, refusal
from rustray.model.resources import UNIT, Resources, parse_selector
from rustray.scheduler import events

log = logging.getLogger(__name__)

Answer = Callable[[bool, Any], None]


class PlacementGroups(Part):
    """The placement groups of one cluster. Answers the queries ``group_...``."""

    def restore(self) -> None:
        """Add the groups of the replicated state to the scheduler of a new leader, before it has any node."""
        for group in list(self._state.groups.values()):
            if group.state == records.REMOVED:
                self._step(events.PlacementGroupRemoved(group.id))
                continue
            try:
                self._add(group)
            except Exception as error:  # the record of another version
                log.exception("cannot restore placement group %s", group.id.hex())
                cause = f"the new leader cannot read its description: {type(error).__name__}: {error}"
                self._commits.submit(commands.remove_group(group.id, cause, self._wall()))

    def _add(self, group: records.PlacementGroup) -> None:
        self._step(
            events.PlacementGroupAdded(
                group.id,
                0 if group.detached else group.job,
                tuple(Resources(bundle) for bundle in group.bundles),
                group.strategy,
                tuple(tuple(parse_selector(selector)) for selector in group.selectors),
                tuple(group.nodes) if any(group.nodes) else (),
            )
        )

    def release(self, groups: Iterable[bytes]) -> None:
        """Release the resources of groups that were removed from the replicated state."""
        for group in groups:
            self._step(events.PlacementGroupRemoved(group))

    def ask_group_create(self, answer: Answer, group: bytes, job: int, spec: dict[str, Any]) -> None:
        """Create a group. It gets its nodes later. For `spec` see `wire.schema.GROUP`."""
        for selector in spec["selectors"]:
            parse_selector(selector)
        command = commands.create_group(
            group,
            job,
            [{name: round(amount * UNIT) for name, amount in bundle.items()} for bundle in spec["bundles"]],
            spec["strategy"],
            self._wall(),
            selectors=spec["selectors"],
            actor=spec["actor"],
            name=spec["name"],
            namespace=spec["namespace"],
            detached=spec["detached"],
        )

        def created(result: dict[str, Any]) -> None:
            if result.get("error") not in (None, "group_exists"):
                answer(False, error_packing.pack_system_error(_refusal(spec, result)))
                return
            self._add(self._state.groups[group])
            answer(True, None)

        self._commits.submit(command, created, retry_on=())

    def ask_group_remove(self, answer: Answer, group: bytes) -> None:
        """Remove a group and kill the tasks and actors in it. Also succeeds if the group was removed before."""

        def removed(_result: dict[str, Any]) -> None:
            self.release((group,))
            answer(True, None)

        self._commits.submit(commands.remove_group(group, "it was removed", self._wall()), removed)

    def ask_group_named(self, answer: Answer, name: str, namespace: str) -> None:
        """Answer with (id, bundles) of a group, or with PlacementGroupNotFoundError."""
        group = self._state.group_named(namespace, name)
        if group is not None:
            answer(True, (group.id, _amounts(group)))
            return
        error = PlacementGroupNotFoundError(f"Namespace {namespace!r} has no placement group named {name!r}.")
        answer(False, error_packing.pack_system_error(error))

    def ask_group_table(self, answer: Answer, group: bytes | None) -> None:
        """Answer with a row for each group, or for the given group. Groups that were removed recently are included."""
        answer(True, [self._row(each) for each in self._state.groups.values() if group in (None, each.id)])

    def _row(self, group: records.PlacementGroup) -> dict[str, Any]:
        is_waiting = group.state in (records.PENDING, records.RESCHEDULING)
        return {
            "id": group.id,
            "name": group.name,
            "namespace": group.namespace,
            "job": group.job,
            "strategy": group.strategy,
            "state": group.state,
            "bundles": _amounts(group),
            "selectors": group.selectors,
            "nodes": group.nodes,
            "detached": group.detached,
            "reason": self._status.groups.waits_for(group.id) if is_waiting else group.cause,
        }


def _refusal(spec: dict[str, Any], result: dict[str, Any]) -> RustRayError:
    if result["error"] == "name_taken":
        return OptionError(
            f"Namespace {spec['namespace']!r} already has a placement group named {spec['name']!r}. Choose another "
            "name, or use that group with get_placement_group()."
        )
    return refusal("The placement group cannot be created", result)


def _amounts(group: records.PlacementGroup) -> list[dict[str, float]]:
    return [{name: units / UNIT for name, units in bundle.items()} for bundle in group.bundles]
