"""The identity of a run, and the keys of its inputs. The cache compares all of it. `resume` leaves out the code."""

import ast
import functools
import marshal
import os
import sys
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from types import FunctionType, ModuleType
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from rustray._base import runtime_env
from rustray._base.model.atoms import NUMBERS, PRIMITIVES
from rustray._base.model.options import TaskOptions
from rustray._client.session import current_or_none
from rustray._fingerprints.files.dependencies import Dependencies
from rustray._fingerprints.files.stamps import Paths, Use
from rustray._fingerprints.files.verdicts import Verdict
from rustray._fingerprints.values.comparison import (
    MAPPED,
    NOTHING,
    Ignore,
    Parts,
    compare_variables,
    listed,
    name_of,
    names_for,
)
from rustray._fingerprints.values.older_pythons import OlderHasher, with_present_getters
from rustray._fingerprints.values.parts import PartHasher, Unread
from rustray._fingerprints.values.setup_keys import add_setup
from rustray._fingerprints.values.texts import MAX_PATH, Strings
from rustray._fingerprints.values.values import FEW_STRINGS, ValueHasher
from rustray._integrations import Settings, class_name, duckdb
from rustray._pickling.hashing import fast_digest, fast_hash
from rustray._pickling.hooks import NUMPY_NUMBERS

KEY_BYTES = 20
MAX_NAME = 1000
"""A string input up to this length is its own `Key.name`. A small array is hashed directly, up to this many numbers."""
RECORD_FORMAT = 8
"""Raise it only if a release changes what a value would be. Each user's cache then starts anew."""
_WITHOUT_EFFECT = frozenset({"logging", "sys", "warnings"})
"""Imports change these settings, and values do not depend on them."""
_WITHOUT_DEFAULTS = frozenset({"altair", "bokeh.io.state", "plotly.io", "rdkit.Chem", "xarray"})
"""These settings count only for code that uses the library, because they appear with its import."""
_DISPLAY = "pandas.display.", "pandas.styler."
"""People change these settings to look at a failure. So they count only for the cache, as code does."""
IGNORE_PART = "the option ignore"
VERSION_PART = "the version of RustRay"


@dataclass(frozen=True)
class Subject:
    """What a run computes: all that the user has passed to it, except its inputs. Its hashes are the `Fingerprint`.

    Attributes
    ----------
    name
        The name in `rustray cache`.
    code
        A callable, or the source of a cell after IPython's changes.
    variables
        The variables that a cell reads. A function brings its own.
    values
        Other values that the results depend on, by their names in reasons, such as "the seed".
    settings
        The settings of libraries that differ from their defaults, by module.
    is_named
        Whether the user has given the name. Then resume also accepts another plain function in place of this one.
    cell_id, source_name
        A loop without `--name` has one of these, by which resume finds its earlier runs. The variables that it fills
        would not do, because another cell may fill them too.
    depends_on, ignore
        The user's options of these names.
    is_loop
        Whether it is a plain loop, whose inputs get quicker keys. The keys of maps must stay as they are.
    execution
        For a loop that its cell may run several times, the identity of this execution. Each has its own runs.
    """

    name: str
    code: object
    variables: dict[str, object] = field(default_factory=dict)
    values: Mapping[str, object] = field(default_factory=dict)
    settings: Mapping[str, Settings] = field(default_factory=dict)
    is_named: bool = False
    cell_id: str = ""
    source_name: str = ""
    depends_on: Dependencies | None = None
    ignore: Ignore = NOTHING
    unread: Unread | None = None
    is_loop: bool = False
    execution: str = ""

    @property
    def cell(self) -> str:
        return self.cell_id or self.source_name or self.name

    @property
    def identity(self) -> str:
        """The name in the search for earlier runs."""
        return f"{self.cell}, {self.execution}" if self.execution else self.cell


class Key(Struct, frozen=True, gc=False):
    """The hashes of one input, by which its saved value is found.

    Attributes
    ----------
    name
        What must be equal: a number or a short string itself, or else a hash in which code counts only by its name.
    code
        The hash of that code, such as the input's class, and of the objects that appear twice in the input.
    strings
        The strings in the input that may be paths of files.
    identities
        For the random identity of each class in the input or the variables, a substitute that survives a restart.
    doubt
        The reason why the cache cannot have its result, or "".
    cache_name
        If `name` is only the hash of a pickle, the hash of the content. Equal values may have different pickles.
    """

    name: Any
    code: bytes = b""
    strings: Strings = ()
    identities: Mapping[bytes, bytes] | None = None
    doubt: str = ""
    cache_name: Any = None


class Fingerprint:
    """The hashes of all that the results of some code depend on, except its inputs and its files.

    Create it in the driver, while the variables are as in the snapshot. `streams` contains the seed of each
    generator by its id. The versions of packages are slow to find, so only the option `cache` adds them.

    Attributes
    ----------
    variables
        What resume compares: the hash of each part that is not code. It includes the ignored variables, because a
        later run may ignore other names.
    parts, digest
        What the cache compares: the hash of each part, and the hash of all of them.
    strings
        The strings in the code and the variables that may be paths, or else the paths of `depends_on`.
    possible_outputs
        The strings that `depends_on` has replaced. They may still name files that the code writes.
    identities
        For the random identity of each class that is sent with its code, a substitute that survives a restart.
    libraries
        The top-level names of the installed modules that the code uses.
    ignorable, cached_properties
        The names that `ignore` accepts, and the names of the variables' cached properties.
    doubt
        The reason why the cache cannot be used, or "".
    ignored_generators
        The ids of the random generators that only ignored variables have. The cache does not compare their seeds.
    unhashed
        The names with which `ignore` removes the doubt, or ().
    """

    def __init__(self, subject: Subject, options: TaskOptions, streams: Mapping[int, object]) -> None:
        self.ignore = subject.ignore
        self._declared = subject.depends_on
        self._is_for_cache = options.cache
        # An ignored variable leads to further parts, such as its class. So for the cache, it is not even visited.
        skipped = NOTHING
        if options.cache:
            skipped = subject.ignore
        whole = for_cache = PartHasher(options.cache, streams, skipped, subject.unread)
        for_cache.add_plain(IGNORE_PART, skipped.names, is_code=True)
        self.digest = _add_subject(for_cache, subject, options)[:KEY_BYTES]
        if skipped.names:
            whole = PartHasher(options.cache, streams, unread=subject.unread)
            whole.identities = for_cache.identities
            _add_subject(whole, subject, options)
        self.parts = for_cache.parts
        self.ignored_generators = whole.visited_generators() - for_cache.visited_generators()
        if duckdb.MODULES & whole.libraries and _is_on_dask():  # Dask cannot start new workers for a run
            for_cache.doubts["DuckDB"] = (
                "the workers of Dask keep the tables that other cells create in DuckDB"
            )
        self.doubt = listed(list(for_cache.doubts.values()))
        self.unhashed: tuple[str, ...] = ()
        if whole.ignorable.issuperset(map(name_of, for_cache.doubts)):
            self.unhashed = names_for(for_cache.doubts)
        self.variables = whole.variables | subject.ignore.marks()
        self.ignorable = whole.ignorable
        self.cached_properties = whole.cached_properties
        self.identities = whole.identities
        self.libraries = whole.libraries
        self.strings: Strings = whole.strings
        self.possible_outputs: Strings = ()
        if self._declared is not None:
            self.possible_outputs = whole.strings
            self.strings = self._declared.paths
        hasher_class = _LoopInputHasher if subject.is_loop else _InputHasher
        self._new_input_hasher = functools.partial(hasher_class, options.cache, skipped, subject.unread)
        self._inputs = self._new_input_hasher()
        self._field_getters = whole.field_getters

    def hash_inputs_as(self, python: str) -> None:
        """Give later inputs the keys that they had in one of the `OLDER_PYTHONS`. "" means the present keys."""
        self._inputs = self._new_input_hasher(python=python)

    def compare(self, saved: Parts) -> Verdict:
        """Compare the `variables` of a saved run with the present ones. Their names become `ignorable`."""
        saved = with_present_getters(saved, self.variables, self._field_getters)
        self.ignorable.update(
            name_of(part) for part, digest in saved.items() if self.variables.get(part) != digest
        )
        return compare_variables(saved, self.variables, self.ignore)

    def key(self, value: Any, of_pickle: Key | None = None) -> Key:
        """Describe an input. The paths from `depends_on` replace its strings.

        `of_pickle` is a key from `InputPickler`. It is enough for resume, which tolerates a rare miss.
        """
        if of_pickle is None:
            key = self.key_of_value(value)
        elif self._is_for_cache:
            # A run has the same names with and without the cache, so that each can resume the other.
            key = self.key_of_value(value)
            key = replace(key, name=of_pickle.name, cache_name=key.name)
        else:
            key = of_pickle
        if self._declared is None:
            return key
        paths = self._declared.paths_of(value)
        return replace(key, strings=paths, code=sha256(key.code + ascii(paths).encode()).digest())

    def key_of_value(self, value: Any) -> Key:
        if type(value) in NUMBERS:
            return Key(value)
        if type(value) is str and len(value) <= MAX_NAME:
            return Key(value, strings=(value,))
        if (
            class_name(type(value)) == "numpy.ndarray"
            and value.dtype.kind in "biufc"
            and value.size <= MAX_NAME
        ):
            # A map may have a million rows, and this is twenty times as fast.
            return Key(sha256(f"{value.dtype.str}{value.shape}".encode() + value.tobytes()).digest())
        return self._inputs.key(value, self.identities)


def _add_subject(hasher: PartHasher, subject: Subject, options: TaskOptions) -> bytes:
    """Add all parts of a run, and return their hash."""
    code = subject.code
    if isinstance(code, str):
        # The compiler drops a constant in the last line, and the value is not returned after a ";".
        hasher.add_plain(
            "the cell\nvalue", (ast.dump(ast.parse(code)), code.rstrip().endswith(";")), is_code=True
        )
        flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        hasher.add_cell(compile(code, "<cell>", "exec", flags, dont_inherit=True), subject.variables)
    else:
        hasher.add_mapped(
            f"`{subject.name}`{MAPPED}", code, is_code=subject.is_named and type(code) is FunctionType
        )
    for title, value in subject.values.items():
        hasher.add_plain(title, value)
    hasher.add_plain("the option depends_on", subject.depends_on and subject.depends_on.paths, is_code=True)
    hasher.finish()
    _add_settings(hasher, subject.settings)
    _add_process_context(hasher, options)
    add_setup(hasher, with_versions=options.cache)
    return hasher.finish()


def _add_settings(hasher: PartHasher, settings: Mapping[str, Settings]) -> None:
    unused = _WITHOUT_EFFECT | {
        name for name in _WITHOUT_DEFAULTS if name.split(".")[0] not in hasher.libraries
    }
    for_display = {}
    others = {}
    for library in settings.keys() - unused:
        for key, value in settings[library].items():
            name = f"{library}.{key}"
            if name.startswith(_DISPLAY):
                for_display[f"the setting `{name}`"] = value
            else:
                others[f"the setting `{name}`"] = value
    hasher.add_group("the settings of libraries", others)
    hasher.add_group("the display settings", for_display, is_code=True)


def _is_on_dask() -> bool:
    session = current_or_none()
    return session is not None and session.backend.name == "Dask"


def _add_process_context(hasher: PartHasher, options: TaskOptions) -> None:
    hasher.add_plain("the version of Python", (sys.version, os.uname().machine), is_code=True)
    hasher.add_plain(VERSION_PART, RECORD_FORMAT, is_code=True)
    hasher.add_plain("the option num_gpus", (options.num_gpus > 0, options.accelerator_type), is_code=True)
    hasher.add_plain("the working directory", os.getcwd())
    session = current_or_none()
    info: Mapping[str, Any] = session.info if session else {}
    job = info.get("runtime_env") or {}
    engine = dict(info["engine_env"][0]) if "engine_env" in info else {}
    own = dict(runtime_env.RuntimeEnv(options.runtime_env))
    changed = session.process_context.chosen_variables() if session and session.process_context else {}
    # Intel's libraries set these variables when they are imported.
    variables = {name: value for name, value in changed.items() if not name.startswith("KMP_")}
    sources = variables, job.get("env_vars"), engine.pop("env_vars", None), own.pop("env_vars", None)
    for number, source in enumerate(sources):
        titles = {
            f"the environment variable `{name}`": ascii(value).encode()
            for name, value in dict(source or {}).items()
        }
        hasher.add_group(f"the environment\n{number}", titles)
    hasher.add_setting("the runtime_env", own, is_code=True)
    # The name of a copied folder is a hash of its content. Its parent is new in each session.
    copies = [
        path.rpartition("/runtime_envs/")[2]
        for path in (job.get("cwd", ""), *job.get("sys_path", ()), *job.get("package_copies", {}).values())
    ]
    hasher.add_setting("the runtime_env of init()", (job.get("packages"), copies, engine), is_code=True)
    for path in filter(None, (engine.get("working_dir"), *engine.get("py_modules", ()))):
        stamp = Paths().stamp((Use.TREE, str(path)))
        hasher.add_plain(f"the folder {path}", stamp.value, is_code=True)
        if stamp.changed > info["engine_env"][1]:
            hasher.doubts[f"the folder {path}"] = f"{path} has changed since init() sent it to the cluster"


def input_hash(value: object) -> bytes:
    """Return a hash of an input that stays the same after a restart. Code counts only by its name."""
    name: bytes = _LoopInputHasher(with_versions=False, ignore=NOTHING).key(value, {}).name
    return name


class _InputHasher(ValueHasher):
    """Hashes inputs. The code in them, such as their class, is hashed only once."""

    def __init__(
        self, with_versions: bool, ignore: Ignore, unread: Unread | None = None, python: str = ""
    ) -> None:
        super().__init__({})
        self._python = python
        self._ignore = ignore
        self._unread = unread
        self._with_versions = with_versions
        self._code: dict[int, tuple[bytes, bytes, PartHasher]] = {}

    def key(self, value: object, identities: dict[bytes, bytes]) -> Key:
        self._forget_values()
        self.identities = identities
        self._code_digests = b""
        name = self.digest("the input", value)
        return Key(
            name, self._code_digests + self.sharing.digest()[:8], self.strings, self.identities, self.doubt
        )

    def _note_environment(self, strings: Collection[str]) -> None:
        """Only code and variables name environment variables."""

    def _add_code(self, value: FunctionType | type | ModuleType) -> None:
        if id(value) not in self._code:
            hasher = PartHasher(self._with_versions, {}, self._ignore, self._unread)
            if self._python:
                hasher = OlderHasher(
                    self._python, with_versions=self._with_versions, ignore=self._ignore, unread=self._unread
                )
            hasher.add("the input", value)
            whole = hasher.finish()
            variables = sha256(ascii(sorted(hasher.variables.items())).encode()).digest()
            self._code[id(value)] = whole, variables, hasher
        whole, variables, hasher = self._code[id(value)]
        self._write("code", variables, *map(self._substitute, hasher.identities))
        self._code_digests = sha256(self._code_digests + whole).digest()
        self.strings |= hasher.strings
        self.doubts |= hasher.doubts


class _LoopInputHasher(_InputHasher):
    """Hashes the inputs of a plain loop. For these inputs, the usual hash may take longer than their iteration."""

    def key(self, value: object, identities: dict[bytes, bytes]) -> Key:
        parts = value if type(value) is tuple else (value,)
        if len(parts) > FEW_STRINGS:
            return super().key(value, identities)
        name = fast_hash()
        for position, part in enumerate(parts):
            if type(part) not in PRIMITIVES:
                kind = class_name(type(part))
                if kind not in NUMPY_NUMBERS:
                    return super().key(value, identities)
                name.update(f"{position} {kind}".encode())  # `marshal` writes only the bytes of such a number
        name.update(marshal.dumps(value, 2))  # type: ignore[arg-type]  # later formats depend on reference counts
        strings = [part for part in parts if type(part) is str and len(part) <= MAX_PATH]
        return Key(name.digest(), strings=tuple(strings))

    def _add_buffer(self, buffer: memoryview) -> None:
        self._hash.update(fast_digest(buffer))
