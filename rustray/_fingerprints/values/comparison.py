"""Compares fingerprints, and applies the option `ignore`. Nothing here does I/O.

A fingerprint is a dict from parts to hashes. The first line of a part is its title in messages. Between backticks, it
has the name that `ignore` takes, as in "the environment variable `MODE`". Further lines make the part unique.

A *member* is a part of a group, such as `args.verbose` in `args`. Its name ends with the name of its group.

The hash of a value has two halves. The first leaves out the inside of libraries' objects, and the second covers it.
If only the second differs, resume is in doubt: a tokenizer, for example, changes itself when the user only tries it.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from rustray._base.errors import OptionError
from rustray._base.model.option_checks import type_text
from rustray._fingerprints.files.verdicts import SAME, State, Verdict

Parts = Mapping[str, bytes]

OUTSIDE = slice(16)
"""The first half of a value's hash."""
NOT_HASHED = bytes(16)
"""The first half for a value that cannot be hashed."""
SHARING = "the order of keys, or the sharing of an object between variables"
"""This part changes together with many others. So a message names it only if it is the only difference."""
MAPPED = "\nmapped"
"""The end of the part for the mapped function."""
SOURCES = "the module ", "the package "
"""The beginnings of the parts for the source of local modules."""
GENERATOR = "the random generator in "
"""The beginning of the part for the seed of a generator."""
COLLECTED = "the set of collected variables"
"""The part for what the rows of a loop contain. The usual repair changes it: `except: failed.append(x)`."""
IF_ANY = "\nif any"
"""The end of a part that most runs lack, and that version 0.12 has not sent. Without it, values may differ."""
MAX_TITLES = 8
_WAS_IGNORED = "\nwas ignored"
_IN = "\nmember of "


def member_of(group: str, title: str) -> str:
    return title + _IN + group


def group_of(part: str) -> str:
    """Return the group of a member, or "" for any other part."""
    return part.partition(_IN)[2]


def title_of(part: str) -> str:
    return part.partition("\n")[0]


def name_of(part: str) -> str:
    """Return the name for `ignore`, or "" if the part has none."""
    title = title_of(part)
    if part == title + MAPPED:
        return ""
    return title.partition("`")[2].partition("`")[0]


def with_parents(name: str) -> list[str]:
    """Return ["a.b.c", "a.b", "a"] for "a.b.c"."""
    return [name.rsplit(".", levels)[0] for levels in range(name.count(".") + 1)]


@dataclass(frozen=True)
class Ignore:
    """The option `ignore`. A name also stands for all names that continue it after a dot."""

    names: tuple[str, ...] = ()

    @classmethod
    def of(cls, option: object) -> Ignore:
        """Read the option. Raises OptionError."""
        if option is None:
            return cls()
        if not isinstance(option, list | tuple | set | frozenset):
            option = [option]
        for name in option:
            if not isinstance(name, str):
                raise OptionError(
                    f'ignore needs names as strings, such as ["args.resume"], but it got {type_text(name)}.'
                )
        return cls(tuple(sorted(set(map(str, option)))))

    def covers(self, part: str) -> bool:
        if not (self.names and (name := name_of(part))):
            return False
        return any(parent in self.names for parent in with_parents(name))

    def marks(self) -> dict[str, bytes]:
        """Return parts that record the ignored names in a saved run.

        The run may contain reused values for which these variables were different. So a later map that does not ignore
        them is in doubt.
        """
        return {f"`{name}`{_WAS_IGNORED}": b"" for name in self.names}

    def applied_to(self, parts: Parts) -> Parts:
        return {part: digest for part, digest in parts.items() if not self.covers(part)}


NOTHING = Ignore()


def differing(before: Parts, now: Parts) -> list[str]:
    """Return the parts that differ, beginning with the user's own functions and variables.

    Edited code may use other variables. So a part that only one side has is a difference only as a member of a group.
    """
    parts = [part for part in now if before.get(part, now[part]) != now[part]]
    changed = set(parts)
    members_before = _members(before)
    members_now = _members(now)
    for group in members_before | members_now:
        if group in before and group in now and group not in changed:
            old = members_before[group]
            new = members_now[group]
            if old != new:
                # With the same members, only their order differs.
                parts += sorted(set(old) ^ set(new)) or [group]
    if SHARING in parts and (len(parts) > 1 or before.keys() != now.keys()):
        parts.remove(SHARING)
    return sorted(parts, key=lambda part: not part.startswith("`"))


def _members(parts: Parts) -> dict[str, list[str]]:
    members = defaultdict(list)
    for part in parts:
        if group := group_of(part):
            members[group].append(part)
    return members


def differences(before: Parts, now: Parts) -> list[str]:
    """Return the reasons for a miss of the cache, such as ["`load` has changed"]."""
    reasons = [f"{title_of(part)} has changed" for part in differing(before, now)]
    if not reasons:
        changes = {part: "is new" for part in now if part not in before}
        changes |= {part: "is no longer used" for part in before if part not in now}
        sources = [part for part in changes if part.startswith(SOURCES)]
        reasons = [f"{title_of(part)} {changes[part]}" for part in sources or changes]
    return list(dict.fromkeys(reasons))


def compare_variables(before: Parts, now: Parts, ignore: Ignore = NOTHING) -> Verdict:
    """Compare the variables of an earlier run with the present ones, for `resume`.

    One certain change makes the verdict `CHANGED`. It is `IN_DOUBT` if each difference may be harmless.
    """
    parts = differing(ignore.applied_to(before), ignore.applied_to(now))
    parts += [part for part in ignore.applied_to(before) if part.endswith(_WAS_IGNORED) and part not in now]
    parts += sorted(part for part in before.keys() ^ now.keys() if part.endswith(IF_ANY))
    if not parts:
        return SAME
    changes = []
    doubts = []
    for part in parts:
        old = before.get(part, b"")
        new = now.get(part, b"")
        if part.endswith(_WAS_IGNORED):
            doubts.append(f"the earlier run has ignored {title_of(part)}")
        elif part.endswith(IF_ANY) and not (old and new):
            doubts.append(f"only one of the two runs has {title_of(part)}")
        elif part == COLLECTED:
            doubts.append(f"{COLLECTED} has changed, or the ordered lines need other values")
        elif NOT_HASHED in (old[OUTSIDE], new[OUTSIDE]):
            doubts.append(f"{title_of(part)} cannot be compared")
        elif differs_only_inside(old, new):
            doubts.append(f"{title_of(part)} differs inside an object of a library")
        else:
            changes.append(f"{title_of(part)} has changed")
    state = State.IN_DOUBT
    if changes:
        state = State.CHANGED
    return Verdict(
        state, listed(changes + doubts), names=names_for(parts), has_other_writes=COLLECTED in parts
    )


def differs_only_inside(old: bytes, new: bytes) -> bool:
    """Return whether two hashes of a value differ only inside the objects of libraries."""
    return old != new and old[OUTSIDE] == new[OUTSIDE]


def names_for(parts: Iterable[str]) -> tuple[str, ...]:
    """Return the names with which `ignore` covers these parts, or () if it cannot cover all of them."""
    names = set(map(name_of, parts))
    if "" in names:
        return ()
    return fewest_names(names)


def fewest_names(wanted: Iterable[str]) -> tuple[str, ...]:
    """Return a short list that covers these names. Many attributes or keys become the name of their variable."""
    names = set(wanted)
    while len(names) > MAX_TITLES and (depth := max(name.count(".") for name in names)):
        names = {".".join(name.split(".")[:depth]) for name in names}
    return tuple(sorted(name for name in names if names.isdisjoint(with_parents(name)[1:])))


def listed(reasons: Sequence[str]) -> str:
    reasons = list(dict.fromkeys(reasons))
    text = ", ".join(reasons[:MAX_TITLES])
    if len(reasons) > MAX_TITLES:
        text += f", and {len(reasons) - MAX_TITLES} more"
    return text
