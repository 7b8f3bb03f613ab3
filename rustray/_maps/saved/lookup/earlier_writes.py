"""Decides whether a resumed loop would lose results, add them twice, or run an old line. It has no I/O.

Resume replays the saved writes of all its inputs. That is right only if the variables and files are as they were before
the earlier attempt, and if the loop still has these inputs and these lines.
"""

from __future__ import annotations

from collections.abc import Sequence

from rustray._maps.saved.records import PlannedWrites
from rustray._storage.durable.runs import Written

WRITES_AGAIN = ' "force" writes the finished rows again, as a new run does. So remove these rows first.'
RUNS_OLD_LINE = ' "force" runs the old line for the saved iterations.'


def longer_lists(planned: PlannedWrites, written: Written | None) -> list[str]:
    """Return the variables that seem to have the results of the earlier attempt already."""
    return _longer(planned.lists, written.lists) if written else []


def objections_to_writes(
    planned: PlannedWrites, written: Written | None, old_lines: Sequence[str]
) -> dict[str, str]:
    """Return the reasons why the writes of an attempt need "force", each with its advice."""
    objections = {}
    for line in old_lines:
        if line not in planned.lines:
            objections[f"the line `{line}` has changed"] = RUNS_OLD_LINE
    if written and written.iterations:
        places = [f"the file of `{name}`" for name in _longer(planned.files, written.files)]
        places += written.appended
        if planned.has_database:
            places.append("the database")
        for place in places:
            objections[f"the finished iterations are in {place} already"] = WRITES_AGAIN
    return objections


def _longer(now: dict[str, int], before: dict[str, int]) -> list[str]:
    return sorted(name for name in now.keys() & before.keys() if now[name] > before[name])
