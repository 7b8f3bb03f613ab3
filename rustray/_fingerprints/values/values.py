"""Hashes values so that the hash is the same in every process.

A pickle is not stable enough: it depends on the order of sets, on which equal strings are one object, and on random
identities of classes. So `ValueHasher` visits the parts itself, with the reducers of the pickler. It therefore sees
exactly the state that a task receives. Subclasses decide what to do with code.

Each object has its own hash, which is computed once. So the hash of a value does not depend on the values before it,
and `ignore` can leave one of them out. Only `sharing` shows which values contain the very same objects.

A value is visited in two passes, which give the two halves of its hash. The *outside* stops at libraries' objects,
because these may change when they are only used. The second pass hashes their *inside*.
"""

import functools
import marshal
import os
import pickle
import re
import sys
import uuid
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from hashlib import sha256
from io import BytesIO
from itertools import count, repeat
from pathlib import PurePath
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from rustray._base.system import interrupts
from rustray._base.system.files import file_version, is_open_for_writing
from rustray._base.system.memory import without_garbage_collection
from rustray._client.session import Session, current_or_none
from rustray._fingerprints import LIVE_VALUES, Uncacheable
from rustray._fingerprints.values import modules, texts
from rustray._fingerprints.values.bytecode import stable_repr
from rustray._fingerprints.values.comparison import NOT_HASHED, OUTSIDE, title_of
from rustray._fingerprints.values.needless import check_need
from rustray._fingerprints.values.plain_data import (
    CONTAINERS,
    MARSHALLED,
    PlainData,
    find_plain_data,
    strings_in,
)
from rustray._fingerprints.values.texts import LONG_COLUMN, MAX_PATH, JoinedStrings
from rustray._integrations import class_name
from rustray._integrations.registry import integration
from rustray._pickling.annotations import random_identity
from rustray._pickling.hooks import collecting
from rustray._pickling.layouts import dict_of, layout_of
from rustray._pickling.library_objects import own_reduction, reduce_callable
from rustray._pickling.local_modules import memory_maps
from rustray._pickling.markers import reduce_marker
from rustray._pickling.pickler import PER_WORKER, ByValuePickler, dispatch_table
from rustray.stable import hashed_name

_MARSHAL = 2  # later formats depend on reference counts
FEW_STRINGS = 20
"""In a longer list, a string such as "." is taken for a token of a text, and not for a folder."""
_MAX_DEPTH = 30
"""A deeper object waits in a queue. So a long chain of linked objects does not overflow the stack."""
_MANY_ENTRIES = 100_000
_DICTS_IN_BLOCK = 200
"""Dicts with many entries, such as the neighbours in a dense graph, are hashed in shorter blocks."""
MAX_MEMBERS = 500
"""An object with more attributes or keys is one part. `ignore` cannot name them one by one."""
_MEMBER_NAME = re.compile(r"[\w-]{1,80}")
_RECORDS = frozenset(
    {"argparse.Namespace", "collections.OrderedDict", "collections.defaultdict", "types.SimpleNamespace"}
)
DATA_CLASSES = "numpy.", "pandas.", "polars.", "pyarrow.", "scipy.sparse.", "torch.Tensor", "xarray."
"""These objects contain the user's data. So a difference inside one is a certain change, and no doubt for resume."""
_WITHOUT_STATE = frozenset(
    {
        *("_abc._abc_data", "_thread._local", "_thread.lock", "_thread.RLock", "os._Environ"),
        *("xarray.backends.locks.CombinedLock", "xarray.backends.locks.SerializableLock"),
    }
)
_KNOWN_BY_NAME = frozenset({"ParamSpec", "TypeAliasType", "TypeVar", "TypeVarTuple", "sentinel"})
_sessions: WeakKeyDictionary[Session, str] = WeakKeyDictionary()
"""A random string for each session, because each new cluster uses the same ids for refs again."""


class _Link(NamedTuple):
    """A reference to an object that has no hash of its own, because it is in a cycle or very deep.

    `name` is the value whose hash covers the object.
    """

    name: str
    number: int


_Hashed = tuple[bytes, Sequence[object]]
"""The hash of an object, and the objects of libraries that it leaves out."""


class ValueHasher(ABC):
    """The base of the hashers for variables and inputs. It also collects the paths and classes that values refer to.

    `streams` contains the seed of each random generator, by its id.

    Attributes
    ----------
    strings
        The strings in the values that may be paths.
    identities
        Pickles contain a random identity for each marker, such as `object()`, and for each class that is sent with
        its code. This maps each identity to a substitute that is the same in every process. A new identity replaces
        the dict, because keys of earlier inputs still refer to the old one.
    doubts
        The reasons why the cache cannot rely on hashes, by the names of their values.
    sharing
        A hash of the places in which the same object appears again.
    """

    def __init__(self, streams: Mapping[int, object]) -> None:
        self.identities: dict[bytes, bytes] = {}
        self._streams = streams
        self._pickler = ByValuePickler(BytesIO(), 5)
        self._pickler.uses_paths = False
        self._forget_values()

    def visited_generators(self) -> set[int]:
        return {key for key in self._streams if key in self._places}

    def _forget_values(self) -> None:
        self.strings: set[str | JoinedStrings] = set()
        self.doubts: dict[str, str] = {}
        self.sharing = sha256()
        self._digests: dict[str, bytes] = {}
        self._places: dict[int, tuple[object, str, int]] = {}
        """Each visited object by its id, with its first place: the name of the value, and a number."""
        self._outsides: dict[int, _Hashed | _Link] = {}
        self._wholes: dict[int, _Hashed | _Link] = {}

    @property
    def doubt(self) -> str:
        return ", ".join(dict.fromkeys(self.doubts.values()))

    def digest(self, name: str, value: object) -> bytes:
        """Return both halves of a value's hash. If that fails, return a unique hash, and add the reason to `doubts`."""
        self._name = name
        self._count = 0
        self._links = 0
        self._hash = sha256()
        self._depth = 0
        self._deep: deque[object] = deque()
        self._inside: list[object] | None = []
        try:
            with collecting():  # otherwise the session would keep a ref forever
                self._add(value)
                outside = self._finish()
                inside = self._inside
                self._inside = None
                for part in _unique(inside):
                    self._add(part)
                self._digests[name] = outside + self._finish()
        except Exception as error:  # reducers run the code of users and libraries
            self.doubts[name] = f"{self._title} cannot be hashed ({type(error).__name__}: {error})"
            if isinstance(error, Uncacheable):
                self.doubts[name] = str(error)
            self._digests[name] = NOT_HASHED + uuid.uuid4().bytes
        return self._digests[name]

    def _finish(self) -> bytes:
        while self._deep:
            value = self._deep.popleft()
            self._add_object(value, type(value))
        return self._hash.digest()[OUTSIDE]

    @property
    def _title(self) -> str:
        return title_of(self._name)

    @abstractmethod
    def _add_code(self, value: FunctionType | type | ModuleType) -> None: ...

    def _write(self, *atoms: object) -> None:
        self._hash.update(marshal.dumps(atoms, _MARSHAL))  # type: ignore[arg-type]

    @interrupts.interruptible
    def _add(self, value: Any) -> None:
        kind = type(value)
        if kind in MARSHALLED:
            self._write(value)
            if kind is str:
                self._note_string(value)
        elif kind is tuple:
            self._add_items("tuple", value)
        elif kind is frozenset:
            self._add_items("frozenset", sorted(value, key=stable_repr))
        elif kind is pickle.PickleBuffer:
            self._write("buffer", value.raw().nbytes)
            self._add_buffer(value.raw())
        elif issubclass(kind, FunctionType | type | ModuleType):
            self._add_code(value)
        elif kind is object:
            self._write("marker", self._substitute(reduce_marker(value)[1][0]))
        elif str(kind.__module__).startswith("pathlib") and isinstance(value, PurePath):
            self._write("path", str(value), kind.__name__)
            self._note_string(str(value))
        elif kind.__name__ != "BlockValuesRefs":  # pandas' record of shared arrays has no effect on values
            self._note_place(value)
            if self._inside is not None and _is_opaque(kind) and id(value) not in self._streams:
                self._write("library", hashed_name(class_name(kind)))
                self._inside.append(value)
            else:
                self._add_once(value, kind)

    def _add_buffer(self, buffer: memoryview) -> None:
        self._hash.update(buffer)

    def _note_place(self, value: object) -> None:
        """Record where an object appears. If it has appeared before, add both places to `sharing`."""
        self._count += 1
        place = value, self._name, self._count
        first = self._places.setdefault(id(value), place)
        if first is not place:
            self.sharing.update(marshal.dumps(first[1:] + place[1:], _MARSHAL))

    def _add_once(self, value: object, kind: type) -> None:
        """Add the hash of an object. Compute it only if the object has none yet."""
        known = self._wholes
        inside: list[object] = []
        if self._inside is not None:
            known = self._outsides
            inside = self._inside
        entry = known.get(id(value))
        if isinstance(entry, _Link):
            self._add_link(entry)
        elif entry is not None:
            self._hash.update(entry[0])
            inside += entry[1]
        elif self._depth >= _MAX_DEPTH:
            known[id(value)] = self._new_link()
            self._write("deep", None)
            self._deep.append(value)
        else:
            links_before = self._links
            inside_before = len(inside)
            known[id(value)] = _Link(self._name, -self._depth)
            digest = self._digest_of_object(value, kind)
            self._hash.update(digest)
            if self._links == links_before:
                known[id(value)] = digest, _unique(inside[inside_before:])
            else:
                known[id(value)] = self._new_link()

    def _digest_of_object(self, value: object, kind: type) -> bytes:
        check_need()
        outer = self._hash
        own = self._hash = sha256()
        self._depth += 1
        self._add_object(value, kind)
        self._depth -= 1
        self._hash = outer
        return own.digest()

    def _new_link(self) -> _Link:
        self._links += 1
        return _Link(self._name, self._links)

    def _add_link(self, link: _Link) -> None:
        self._links += 1
        self._write("same", *link)
        if link.name != self._name:
            # The other value may be ignored, but the object still counts for this value.
            digest = self._digests[link.name]
            if self._inside is None:
                self._write(digest)
            else:
                self._write(digest[OUTSIDE])
                self._inside.append(digest)

    def _add_items(self, label: str, items: list[Any] | tuple[Any, ...]) -> None:
        kinds = set(map(type, items))
        if len(items) > LONG_COLUMN and (str in kinds or kinds & CONTAINERS):
            self._add_column(label, items)
        elif len(items) > _DICTS_IN_BLOCK and kinds == {dict} and sum(map(len, items)) > _MANY_ENTRIES:
            self._add_blocks(label, items, block_length=_DICTS_IN_BLOCK)
        elif kinds <= MARSHALLED:
            self._write(label, items)
            if str in kinds:
                self._note_strings(strings_in(items, kinds, are_keys=label == "keys"), among=len(items))
        else:
            self._write(label, len(items))
            for item in items:
                self._add(item)

    def _add_column(self, label: str, column: Any) -> None:
        """Add a long list that contains strings or records, or a library's column of strings.

        It is read in blocks of a fixed length. So its hash depends only on its items, and not on its chunks.
        """
        if len(column) <= LONG_COLUMN:
            self._add_items(label, texts.as_list(column))
        else:
            self._add_blocks(label, column, block_length=LONG_COLUMN)

    @without_garbage_collection()  # each record gets an entry in `_places`
    @interrupts.interruptible
    def _add_blocks(self, label: str, column: Any, block_length: int) -> None:
        strings: set[str] = set()
        is_long = False
        self._write("column", label, len(column))
        for start in range(0, len(column), block_length):
            check_need()
            block = texts.as_list(column[start : start + block_length])
            kinds = set(map(type, block))
            if kinds & CONTAINERS and (plain := self._find_plain_data(block)) is not None:
                self._add_plain_block(block, plain)
                strings |= plain.strings
            else:
                self._add_block(block, kinds)
                strings.update(strings_in(block, kinds, are_keys=label == "keys"))
            is_long = is_long or len(strings) > LONG_COLUMN
            if is_long:
                self.strings.add(JoinedStrings.of(strings, with_words=False))
                self._note_environment(strings)
                strings = set()
        self._note_strings(strings, among=len(column))

    def _find_plain_data(self, block: list[Any]) -> PlainData | None:
        return find_plain_data(block)

    def _add_plain_block(self, block: list[Any], plain: PlainData) -> None:
        """Add records without a visit of their parts."""
        self._add_items("plain", sorted(plain.classes, key=class_name))  # the versions of libraries count
        pickler = pickle.Pickler(SimpleNamespace(write=self._hash.update), 5)
        pickler.fast = True  # without a memo, the bytes do not depend on which strings are the same object
        pickler.dump(block)
        # This is `_note_place` for many objects.
        places = list(zip(plain.mutable, repeat(self._name), count(self._count + 1)))
        self._count += len(places)
        firsts = map(self._places.setdefault, plain.ids, places)
        pairs = [
            first[1:] + place[1:] for first, place in zip(firsts, places, strict=True) if first is not place
        ]
        self.sharing.update(b"".join(map(marshal.dumps, pairs, repeat(_MARSHAL))))

    def _add_block(self, block: list[Any], kinds: set[type]) -> None:
        """Add the strings, numbers and missing values at once, and then each other object."""
        if kinds <= MARSHALLED:
            return self._write(block)
        placeholders = {kind: [kind.__name__] for kind in kinds - MARSHALLED}
        self._write(list(map(placeholders.get, map(type, block), block)))
        with_state = {kind for kind in placeholders if not _is_missing_value(kind)}
        for item in block:
            if type(item) in with_state:
                self._add(item)

    def _add_object(self, value: Any, kind: type) -> None:
        name = class_name(kind)
        if kind is list:
            self._add_items("list", value)
        elif kind is dict:
            self._add_items("keys", list(value))
            self._add_items("values", list(value.values()))
        elif kind is set:
            self._add_items("set", sorted(value, key=stable_repr))
        elif (state := _stable_state(value, name)) is not None:
            self._add_items(hashed_name(name), (kind, *state))
        elif name in _WITHOUT_STATE:
            self._write(name, None)
        elif kind.__name__ in _KNOWN_BY_NAME and kind.__module__ in ("typing", "builtins"):
            self._write(name, repr(value))
            # A saved result may contain this object, and must give the one of the present process.
            if (identity := random_identity(value)) is not None:
                self._substitute(identity.encode())
        elif texts.is_arrow_text(value, name):
            self._add_column(f"{name} of {value.type}", value)
        elif texts.is_polars_table(name):
            layout, rest = integration("polars").without_strings(value)
            self._write(name, layout)
            self._add_reduced(rest, type(rest))
            for column in texts.hidden_columns(value, name):
                self._add_column("strings", column)
        else:
            self._add_reduced(value, kind)
            if self._inside is not None and _is_marker(value):
                self._write(self._places[id(value)][1])
            if issubclass(kind, os.PathLike):
                self._note_string(os.fsdecode(value))
            for column in texts.hidden_columns(value, name):
                self._add_column("strings", column)

    def _reduce(self, value: Any, kind: type) -> Any:
        reduced = self._pickler.reducer_override(value)
        if reduced is not NotImplemented:
            return reduced
        try:
            reducer = dispatch_table[kind]
        except KeyError:
            return value.__reduce_ex__(5)
        # The name of a function is enough. Saved runs have this hash.
        return own_reduction(value) if reducer is reduce_callable else reducer(value)

    def _split(self, value: Any) -> tuple[object, list[dict[str, object]]] | None:
        """Return a small object without its attributes and items, and these by name. Return None for other values."""
        kind = type(value)
        if kind is dict:
            if _has_names(value):
                return "dict", [value]
            return None
        is_record = class_name(kind) in _RECORDS or _is_own_name(class_name(kind))
        if not is_record or isinstance(value, type | ModuleType | str | os.PathLike) or _is_marker(value):
            return None
        if isinstance(value, tuple) and hasattr(kind, "_fields"):
            return (kind, dict_of(value)), [dict(zip(kind._fields, value, strict=True))]
        if isinstance(reduced := self._reduce(value, kind), str):
            return None
        create, arguments, state, elements, items, setter = (*reduced, None, None, None, None)[:6]
        rest = None
        if type(state) is tuple and len(state) == 2 and state[0] is None:  # a class with `__slots__`
            state = state[1]
        elif type(state) is dict and "__dict__" in state:  # a pydantic model
            rest = state.copy()
            state = rest.pop("__dict__")
        if state is None:
            state = {}
        groups = [state, dict(items or ())]
        if elements is not None or not layout_of(kind).is_readable or not all(map(_has_names, groups)):
            return None
        return (create, arguments, rest, setter), groups

    def _add_reduced(self, value: Any, kind: type) -> None:
        reduced = self._reduce(value, kind)
        if isinstance(reduced, str):  # a variable of a module, such as a compiled or decorated function
            self._write("variable", reduced, kind.__name__)
            module = sys.modules.get(pickle.whichmodule(value, reduced))  # type: ignore[attr-defined]
            self._add((module, getattr(value, "__wrapped__", None)))
        else:
            for name in (getattr(reduced[0], "__name__", ""), getattr(reduced[0], "__module__", "")):
                if name in LIVE_VALUES:
                    self.doubts[self._name] = f"{self._title} contains {LIVE_VALUES[name]}"
                    if not name.startswith("_load") or (session := current_or_none()) is None:
                        raise Uncacheable(self.doubts[self._name])
                    # For `resume`, it is the same as long as its cluster runs.
                    return self._write(_sessions.setdefault(session, uuid.uuid4().hex), repr(value))
            iterators = [None if items is None else list(items) for items in reduced[3:5]]
            self._add_items("object", (*reduced[:3], *iterators, *reduced[5:]))

    def _substitute(self, identity: bytes) -> bytes:
        """Return the stable substitute for the random identity of a class or marker."""
        if identity not in self.identities:
            # It depends on the name of the value, and not on other values. So it survives an edit of other code.
            substitute = os.fsencode(self._name)
            while True:
                substitute = sha256(substitute).hexdigest().encode()[: len(identity)]
                if substitute not in self.identities.values():
                    break
            self.identities = {**self.identities, identity: substitute}
        return self.identities[identity]

    def _note_string(self, string: str) -> None:
        if len(string) <= MAX_PATH:
            self.strings.add(string)
        self._note_environment((string,))

    def _note_strings(self, strings: Collection[str], among: int) -> None:
        """Note the strings of a collection with `among` items."""
        strings = set(strings)
        self._note_environment(strings)
        if len(strings) > texts.MAX_SEPARATE:
            return self.strings.add(JoinedStrings.of(strings, with_words=True))
        if among > FEW_STRINGS:
            strings = texts.without_tokens(strings)
        self.strings.update([string for string in strings if len(string) <= MAX_PATH])

    @abstractmethod
    def _note_environment(self, strings: Collection[str]) -> None:
        """Note the environment variables that these strings name."""


def _is_missing_value(kind: type) -> bool:
    return kind.__name__ in ("NAType", "NaTType") and kind.__module__.startswith("pandas.")


def _unique(objects: list[object]) -> Sequence[object]:
    if not objects:
        return ()
    return list({id(value): value for value in objects}.values())


def _has_names(items: object) -> bool:
    if type(items) is not dict or len(items) > MAX_MEMBERS:
        return False
    return all(type(key) is str and _MEMBER_NAME.fullmatch(key) for key in items)


def _is_marker(value: object) -> bool:
    """Return whether an instance of the user's class has no state, so that only its variable tells it from others."""
    kind: Any = type(value)
    if kind.__eq__ is not object.__eq__ or not _is_own_name(class_name(kind)):
        return False
    return not (dict_of(value) or layout_of(kind).slots)


@functools.cache
def _is_own_name(name: str) -> bool:
    return modules.is_own(name.partition(".")[0])


def _is_opaque(kind: type) -> bool:
    """Return whether a difference inside an object of this class need not be a change that the user has made."""
    return kind is not list and kind is not dict and _is_opaque_name(class_name(kind))


@functools.cache
def _is_opaque_name(name: str) -> bool:
    top = name.partition(".")[0]
    if top == "rustray":  # a new cluster has new refs for the same values
        return name.endswith((".ObjectRef", ".ActorHandle"))
    return not (name.startswith(DATA_CLASSES) or top in sys.stdlib_module_names or modules.is_own(top))


def _stable_state(value: Any, name: str) -> tuple[object, ...] | None:
    """Return the state of a value whose pickle changes without a reason. Return None for other values."""
    if name.startswith("pandas.") and name.endswith((".DatetimeArray", ".TimedeltaArray")):
        # Their pickles change when the user only looks at a row.
        return value.dtype, value.view("i8"), getattr(value, "freq", None)
    if name == "pydantic._internal._decorators.Decorator":  # its `cls_ref` has the address of the class
        return value.cls_var_name, value.func, value.shim, value.info
    if name == "pydantic.type_adapter.TypeAdapter":  # its schema has such addresses too
        return value._type, value._config
    if name in ("weakref.WeakKeyDictionary", "weakref.WeakValueDictionary"):  # they cannot be pickled
        return tuple(value.items())
    if name == PER_WORKER:
        return (value.recipe,)
    if name == "numba.core.registry.CPUDispatcher":  # it has a random identity
        signatures = None if value._can_compile else repr(value.signatures)
        return value.py_func, value.targetoptions, repr(value.locals), signatures
    if name == "xarray.backends.file_manager.CachingFileManager":  # it has a random identity
        return value._opener, value._args, value._mode, value._kwargs
    if name in (
        "scipy.spatial._kdtree.KDTree",
        "scipy.spatial._ckdtree.cKDTree",
    ):  # its nodes contain addresses
        return value.data, value.indices, value.leafsize, value.boxsize, value.size
    # Writes through a memory map need not change the time of the file, so then the content counts.
    if (view := memory_maps.view_of(value)) is not None and not is_open_for_writing(view.path):
        return *view, file_version(view.path)
    if name == "numpy.ndarray" and value.dtype.names:  # the bytes between fields are random, as in a forest
        return value.dtype, value.shape, *(value[field].copy() for field in value.dtype.names)
    if name == "numpy.ndarray" and value.dtype.kind == "O" and value.ndim == 2 and value.size > LONG_COLUMN:
        # pandas keeps several columns in one array. Its pickle would join short columns into one long list.
        columns = value if value.shape[0] < value.shape[1] else value.T
        return value.dtype, value.shape, value.flags.fnc, *columns.tolist()
    return None
