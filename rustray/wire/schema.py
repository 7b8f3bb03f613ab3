"""The types of message fields. A process checks each message before its handler runs.

A table {name: Fields} declares the messages between two kinds of processes (`wire.messages`). A handler must never
receive a value of a wrong type: the handler could fail after it has changed only half of its state.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from rustray.errors import OptionError, RustRayError, SessionError
from rustray.errors.error_packing import is_packed_error
from rustray.model.option_checks import MOST_URGENT

INT64 = 1 << 63


class FieldError(OptionError):
    """A field of a message has a value that its declaration does not allow. The text names the field."""

    @classmethod
    def of(cls, expected: str, value: object) -> FieldError:
        shown = repr(value) if isinstance(value, int | float) else type(value).__name__
        return cls(f"{shown[:40]} is not {expected}")

    def inside(self, name: object) -> FieldError:
        """Return the error for the enclosing value, in which the wrong value is the field `name`."""
        path, _colon, text = str(self).rpartition(": ")
        return FieldError(f"{name}{f'.{path}' if path else ''}: {text}")


class Type:
    """A type of fields. `text` describes it after "is not", for example "a whole number"."""

    def __init__(self, text: str, accepts: Callable[[Any], bool]) -> None:
        self.text = text
        self.accepts = accepts

    def check(self, value: Any) -> None:
        if not self.accepts(value):
            raise FieldError.of(self.text, value)


class Maybe(Type):
    def __init__(self, inner: Type) -> None:
        super().__init__(f"{inner.text} or None", lambda _value: True)
        self.inner = inner

    def check(self, value: Any) -> None:
        if value is not None:
            self.inner.check(value)


class ListOf(Type):
    def __init__(self, item: Type) -> None:
        super().__init__(
            f"a list in which each item is {item.text}", lambda value: type(value) in (list, tuple)
        )
        self.item = item

    def check(self, value: Any) -> None:
        if type(value) is not list and type(value) is not tuple:
            raise FieldError.of(self.text, value)
        check = self.item.check
        for index, item in enumerate(value):
            try:
                check(item)
            except FieldError as error:
                raise error.inside(index) from None


class Row(Type):
    """A list or tuple of fixed length."""

    def __init__(self, *items: Type) -> None:
        text = f"a row of ({', '.join(item.text for item in items)})"
        super().__init__(text, lambda value: type(value) in (list, tuple) and len(value) == len(items))
        self.items = items

    def check(self, value: Any) -> None:
        super().check(value)
        for index, (item, kind) in enumerate(zip(value, self.items, strict=True)):
            _check_named(kind, index, item)


class DictOf(Type):
    def __init__(self, key: Type, value: Type) -> None:
        super().__init__(f"a dict of {key.text}: {value.text}", lambda value: type(value) is dict)
        self.key = key
        self.value = value

    def check(self, value: Any) -> None:
        super().check(value)
        for name, item in value.items():
            try:
                self.key.check(name)
                self.value.check(item)
            except FieldError as error:
                raise error.inside(repr(name)[:40]) from None


class Record(Type):
    """A dict with named entries. Other entries are allowed, because a newer version may send them."""

    def __init__(self, required: Mapping[str, Type], optional: Mapping[str, Type] | None = None) -> None:
        names = ", ".join((*required, *(f"{name}?" for name in optional or ())))
        super().__init__(f"a dict with {names}", lambda value: type(value) is dict)
        self.required = dict(required)
        self.optional = dict(optional or {})

    def check(self, value: Any) -> None:
        super().check(value)
        for name, kind in self.required.items():
            if name not in value:
                raise FieldError(f"{name}: it is missing")
            _check_named(kind, name, value[name])
        for name, kind in self.optional.items():
            if name in value:
                _check_named(kind, name, value[name])


def _check_named(kind: Type, name: object, value: Any) -> None:
    try:
        kind.check(value)
    except FieldError as error:
        raise error.inside(name) from None


class Fields:
    """The declaration of one message: its fields in their order, with their types.

    `meaning` is a sentence for docs/protocol.md. The last `optional` fields may be missing.
    """

    def __init__(self, meaning: str, optional: int = 0, /, **kinds: Type) -> None:
        self.meaning = meaning
        self.kinds = tuple(kinds.items())
        self.least = len(kinds) - optional

    def check(self, fields: tuple[Any, ...]) -> None:
        kinds = self.kinds
        if not self.least <= len(fields) <= len(kinds):
            names = ", ".join(name for name, _kind in kinds) or "none"
            raise FieldError(f"it has {len(fields)} fields, but the declared fields are: {names}")
        for (name, kind), value in zip(kinds, fields, strict=False):
            try:
                kind.check(value)
            except FieldError as error:
                raise error.inside(name) from None


Messages = Mapping[str, Fields]


def check_message(declared: Messages, message: tuple[Any, ...]) -> None:
    """Raise FieldError if the message is not declared, or if its fields differ from the declaration."""
    if type(message) is not tuple or not message or type(message[0]) is not str:
        raise FieldError("a message must be a tuple that begins with its name")
    fields = declared.get(message[0])
    if fields is None:
        raise FieldError(f"there is no message {message[0][:40]!r} here")
    fields.check(message[1:])


class MessageOf(Type):
    def __init__(self, declared: Messages) -> None:
        super().__init__("a message", lambda value: type(value) is tuple)
        self.declared = declared

    def check(self, value: Any) -> None:
        check_message(self.declared, value)


# -- messages whose handling failed ----------------------------------------------------------------------

TEXT_CHARACTERS = 1_000
"""The maximum length of the exception text that the sender of a failed message receives."""
KINDS_COUNTED = 1_000


class ErrorBoundary:
    """Logs and reports failed messages for one module. `where` names the process in errors, such as "node".

    Each kind of failure is logged when it occurs for the 1st, 2nd, 4th, 8th, ... time. So a program that repeats its
    mistake does not fill the disk.
    """

    def __init__(self, where: str, log: logging.Logger) -> None:
        self._where = where
        self._log = log
        self._seen: Counter[tuple[str, str]] = Counter()

    def refuse(self, sender: object, op: object, error: Exception) -> RustRayError:
        """Log that the message `op` of `sender` failed with `error`. Return the error for the sender."""
        name, text = str(op)[:40], str(error)[:TEXT_CHARACTERS]
        if len(self._seen) > KINDS_COUNTED:
            self._seen.clear()
        kind = name, type(error).__name__
        self._seen[kind] += 1
        count = self._seen[kind]
        if not count & (count - 1):
            is_defect = not isinstance(error, RustRayError)
            level = logging.WARNING if isinstance(error, FieldError) else logging.INFO
            self._log.log(
                logging.ERROR if is_defect else level,
                "refused the request %r from %s (%d refusals of this kind so far): %s",
                name,
                sender,
                count,
                text,
                exc_info=error if is_defect else None,
            )
        if isinstance(error, FieldError):
            return OptionError(
                f"The {self._where} refused the request {name!r}: {text}. Give a value of the expected type."
            )
        if isinstance(error, RustRayError):
            return error
        return SessionError(
            f"The {self._where} could not process the request {name!r}: {type(error).__name__}: {text}. This is a "
            f"defect of RustRay: please report it, with the traceback from the log of the {self._where}."
        )


# -- single values -----------------------------------------------------------------------------------------


def _is_text(value: Any) -> bool:
    if type(value) is not str:
        return False
    if value.isascii():
        return True
    try:
        value.encode()
    except UnicodeEncodeError:  # half of a surrogate pair
        return False
    return True


def _is_number(value: Any) -> bool:
    return type(value) in (int, float) and math.isfinite(value) and abs(value) < INT64


def whole(text: str, least: int, limit: int) -> Type:
    """Return the type of whole numbers from `least` up to, but not including, `limit`."""
    return Type(text, lambda value: type(value) is int and least <= value < limit)


def one_of(*allowed: str) -> Type:
    return Type(" or ".join(map(repr, allowed)), lambda value: type(value) is str and value in allowed)


ANY = Type("a plain value", lambda _value: True)
BOOL = Type("True or False", lambda value: type(value) is bool)
BYTES = Type("bytes", lambda value: type(value) is bytes)
TEXT = Type("text that UTF-8 can encode", _is_text)
SYSTEM_TEXT = Type("text", lambda value: type(value) is str)
"""Paths and environment variables. They may contain bytes that are not UTF-8 (`os.fsdecode`)."""
INT = whole("a whole number of 64 bits", -INT64, INT64)
COUNT = whole("a whole number of at least 0", 0, INT64)
NUMBER = Type("a finite number", _is_number)
AMOUNT = Type("a finite number of at least 0", lambda value: _is_number(value) and value >= 0)

# -- values of the cluster ---------------------------------------------------------------------------------

CLIENT = whole("the number of a client", 0, 1 << 48)
NODE = whole("the number of a node", 0, 1 << 20)
OBJECT = Type("an id of 16 bytes", lambda value: type(value) is bytes and len(value) == 16)
"""The id of an object, an actor or a placement group."""
OBJECTS = ListOf(OBJECT)
JOB_NUMBER = whole("the number of a job", 0, INT64)
LEASE = whole("the number of a lease", 0, INT64)
REQUEST = whole("the number of a request", 0, INT64)
"""The answer has the same number. 0: the client does not wait for an answer."""
ERROR = Type("bytes of a packed exception", is_packed_error)

RESOURCES = DictOf(TEXT, AMOUNT)
LABELS = DictOf(TEXT, TEXT)
MATCH = Row(TEXT, one_of("in", "not in", "exists", "absent"), ListOf(TEXT))  # see `model.resources`
CONSTRAINT = Record(
    {},
    {
        "spread": BOOL,
        "node": TEXT,
        "soft": BOOL,
        "hard": ListOf(MATCH),
        "preferred": ListOf(MATCH),
        "group": BYTES,
        "bundle": INT,
        "fallbacks": ListOf(ListOf(MATCH)),
    },
)
"""See `scheduler.events.Constraint`."""
ENVIRONMENT = Record(
    {},
    {
        "env_vars": DictOf(SYSTEM_TEXT, SYSTEM_TEXT),
        "cwd": SYSTEM_TEXT,
        "sys_path": ListOf(SYSTEM_TEXT),
        "packages": ListOf(SYSTEM_TEXT),
    },
)
"""A prepared runtime environment: see `runtime_env`."""
SURROUNDINGS = Row(SYSTEM_TEXT, SYSTEM_TEXT, BOOL, ListOf(Row(SYSTEM_TEXT, Maybe(SYSTEM_TEXT))), SYSTEM_TEXT)
"""See `client.surroundings.Changes`."""
PRIORITY = whole("a priority from -10 to 10", -MOST_URGENT, MOST_URGENT + 1)
_PLACING = {"constraint": CONSTRAINT, "group": Maybe(Row(OBJECT, BOOL)), "priority": PRIORITY}
CLASS = Record(
    {"name": TEXT, "resources": RESOURCES, "env_key": BYTES},
    {
        "function": BYTES,
        "runtime_env": Maybe(ENVIRONMENT),
        "preemptible": BOOL,
        "retriable": BOOL,
        **_PLACING,
    },
)
"""A scheduling class: tasks with the same function, resources and environment."""
ACTOR = Record(
    {
        "name": TEXT,
        "registered": TEXT,
        "namespace": TEXT,
        "detached": BOOL,
        "get_if_exists": BOOL,
        "max_restarts": INT,
        "resources": RESOURCES,
        "env_key": BYTES,
        "handle": Record({"name": TEXT}),
        "complete": BOOL,
    },
    {"runtime_env": Maybe(ENVIRONMENT), "code": BYTES, "surroundings": SURROUNDINGS, **_PLACING},
)
"""The specification of an actor."""
GROUP = Record(
    {
        "bundles": ListOf(RESOURCES),
        "selectors": ListOf(LABELS),
        "strategy": one_of("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD"),
        "name": TEXT,
        "namespace": TEXT,
        "detached": BOOL,
        "actor": BYTES,
    }
)
"""The specification of a placement group: see `head.placement_groups`."""
JOB = Record(
    {"env": DictOf(SYSTEM_TEXT, SYSTEM_TEXT)},
    {
        "pid": COUNT,
        "name": TEXT,
        "namespace": Maybe(TEXT),
        "options": Record({}, {"weight": AMOUNT, "priority": INT, "min_cpus": AMOUNT, "max_cpus": AMOUNT}),
        "cwd": SYSTEM_TEXT,
        "sys_path": ListOf(SYSTEM_TEXT),
        "runtime_env": Maybe(ENVIRONMENT),
        "warnings": Maybe(ListOf(Row(TEXT, TEXT, TEXT, TEXT, COUNT))),
        "prestart": BOOL,
        "gateway": BOOL,
    },
)
"""The driver of a job, and the environment of its workers."""

VERSION = Record(
    {
        "digest": BYTES,
        "size": COUNT,
        "value": ANY,
        "object": BYTES,
        "nodes": ListOf(NODE),
        "replicas": COUNT,
        "key": BYTES,
        "info": DictOf(TEXT, ANY),
    }
)
"""A version of a named value: see `head.versions`."""
SELECTOR = Type("a version number, an alias or None", lambda value: type(value) in (int, str, type(None)))

BUCKETS = ListOf(Row(whole("the number of a bucket", 0, 34), COUNT))  # see `metrics.histogram.Sparse`
RAN = ListOf(Row(TEXT, BUCKETS, AMOUNT, COUNT, AMOUNT, AMOUNT, COUNT, COUNT))  # see `metrics.functions.Ran`
_WORKERS = ListOf(Row(NODE, COUNT))
OWNED = ListOf(Row(TEXT, COUNT, _WORKERS, _WORKERS, BUCKETS, AMOUNT, COUNT, COUNT, COUNT))
"""See `metrics.functions.Owned`."""
SERIES = ListOf(Row(TEXT, TEXT, TEXT, ListOf(Row(TEXT, TEXT)), NUMBER, ListOf(NUMBER), ListOf(COUNT)))
"""See `metrics.prometheus.Series`."""
MEASURED = ListOf(Row(BYTES, COUNT, AMOUNT))  # (class, number of tasks, their total run time in seconds)

NODE_INFO = Record(
    {"name": TEXT, "number": NODE, "resources": RESOURCES, "labels": LABELS, "address": TEXT},
    {"epoch": COUNT, "hostname": TEXT, "pid": COUNT, "alive": BOOL, "gateway": BOOL},
)
REPORT = Record(
    {},
    {
        "draining": BOOL,
        "jobs": ListOf(JOB_NUMBER),
        "clients": ListOf(Row(CLIENT, JOB_NUMBER)),
        "classes": ListOf(Row(BYTES, JOB_NUMBER, CLASS, BOOL)),
        "demands": ListOf(Row(BYTES, CLIENT, COUNT)),
        "leases": ListOf(Row(LEASE, BYTES, CLIENT, BOOL, BOOL)),
        "actors": ListOf(Row(OBJECT, CLIENT, COUNT)),
        "exits": ListOf(Row(OBJECT, COUNT)),
    },
)
"""The state of a node when it joins."""
_SAMPLED = """time cpu cpus memory memory_total disk_read_per_s disk_write_per_s net_in_per_s net_out_per_s tasks_per_s
    failed_per_s ran_per_s ran_failed_per_s workers busy suspended store store_capacity spilled spilled_per_s
    restored_per_s objects"""
SAMPLE = Record(
    {
        **dict.fromkeys(_SAMPLED.split(), NUMBER),
        "machine": TEXT,
        "gpus": ListOf(DictOf(TEXT, ANY)),
        "links": ListOf(Row(NODE, AMOUNT, AMOUNT)),
    }
)
"""See `node.monitor`."""
