"""The identity of a run, and the keys of its inputs. The cache compares all of it. `resume` leaves out the code."""

from __future__ import annotations

import ast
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
from rustray._base.model.options import TaskOptions
from rustray._pickling.integrations import Settings, class_name
from rustray._runtime.cache.dependencies import Dependencies
from rustray._runtime.cache.parts import PartHasher
from rustray._runtime.cache.setup_keys import add_setup
from rustray._runtime.cache.stamps import Paths, Use
from rustray._runtime.cache.values import NOT_HASHED, OUTSIDE, ValueHasher
from rustray._runtime.cache.verdicts import SAME, State, Verdict
from rustray._runtime.client.records import NUMBERS
from rustray._runtime.client.session import current_or_none

KEY_BYTES = 20
MAX_NAME = 1000
"""A longer string is hashed."""
RECORD_FORMAT = 2
"""Increase it between releases if cached pickles no longer load, for example after a class has moved."""
_WITHOUT_EFFECT = frozenset({"logging", "warnings"})
"""Imports change these settings, and values do not depend on them."""
_WITHOUT_DEFAULTS = frozenset({"altair", "bokeh.io.state", "plotly.io", "rdkit.Chem", "xarray"})
"""These settings count only for code that uses the library, because they appear with its import."""


@dataclass(frozen=True)
class Subject:
    """What a run computes.

    Attributes
    ----------
    name
        The name in `rustray cache`, and in the search for earlier runs.
    code
        A callable, or the source of a cell after IPython's changes.
    variables
        Those of the cell.
    values
        Other values that the results depend on, by their names in reasons, such as "the seed".
    settings
        See `read_settings`.
    is_named
        Whether the user has given the name. Then a plain function may be replaced by any other one.
    is_resumable
        Whether the name tells this code from other code.
    depends_on
        The option, or None.
    """

    name: str
    code: object
    variables: dict[str, object] = field(default_factory=dict)
    values: Mapping[str, object] = field(default_factory=dict)
    settings: Mapping[str, Settings] = field(default_factory=dict)
    is_named: bool = False
    is_resumable: bool = True
    depends_on: Dependencies | None = None


class Key(Struct, frozen=True, gc=False):
    """Describes an input.

    Attributes
    ----------
    name
        A number or a short string itself, or else a hash in which code has only its name.
    code
        The hash of that code.
    strings, identities
        See `ValueHasher`.
    doubt
        The reason why the cache cannot have its result, or "".
    """

    name: Any
    code: bytes = b""
    strings: Collection[str] = ()
    identities: Mapping[bytes, bytes] | None = None
    doubt: str = ""


class Fingerprint:
    """All that the results of some code depend on, except its inputs and its files.

    Create it in the driver, while the variables are as in the snapshot. `streams` has the seed of each
    generator by its id. The versions of packages are slow to find, so only the option `cache` adds them.

    Attributes
    ----------
    parts, variables, strings, identities
        See `PartHasher`.
    digest
        The hash of all parts.
    doubt
        The reason why the cache cannot be used, or "".
    """

    def __init__(self, subject: Subject, options: TaskOptions, streams: Mapping[int, object]) -> None:
        hasher = PartHasher(options.cache, streams)
        code = subject.code
        if isinstance(code, str):
            # The compiler drops a constant in the last line, and the value is not returned after a ";".
            hasher.add_plain(
                "the cell\nvalue", (ast.dump(ast.parse(code)), code.rstrip().endswith(";")), is_code=True
            )
            flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
            hasher.add_cell(compile(code, "<cell>", "exec", flags, dont_inherit=True), subject.variables)
        else:
            hasher.add(
                f"`{subject.name}`\nmapped", code, is_code=subject.is_named and type(code) is FunctionType
            )
        for title, value in subject.values.items():
            hasher.add_plain(title, value)
        self._declared = subject.depends_on
        declared_paths = self._declared.paths if self._declared else None
        hasher.add_plain("the option depends_on", declared_paths, is_code=True)
        hasher.finish()
        _add_process_context(hasher, options, subject.settings)
        add_setup(hasher, with_versions=options.cache)
        self.digest = hasher.finish()[:KEY_BYTES]
        self.parts = hasher.parts
        self.variables = hasher.variables
        self.strings = hasher.strings if declared_paths is None else declared_paths
        self.identities = hasher.identities
        self.doubt = hasher.doubt
        self._inputs = _InputHasher(options.cache)

    def compare(self, saved: Mapping[str, bytes]) -> Verdict:
        """Compare the `variables` of a saved run with the present ones."""
        return compare_variables(saved, self.variables)

    def key(self, value: Any) -> Key:
        """Describe an input. The paths from `depends_on` replace its strings."""
        key = self.key_of_value(value)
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


def differences(before: Mapping[str, bytes], now: Mapping[str, bytes]) -> list[str]:
    """Return the parts that both have, and that differ, such as ["`load` has changed"]."""
    return list(dict.fromkeys(f"{_title(name)} has changed" for name in _differing(before, now)))


def compare_variables(before: Mapping[str, bytes], now: Mapping[str, bytes]) -> Verdict:
    """Compare the variables of an earlier run with the present ones, for `resume`."""
    changes = []
    doubts = []
    for name in _differing(before, now):
        if NOT_HASHED in (before[name][OUTSIDE], now[name][OUTSIDE]):
            doubts.append(f"{_title(name)} cannot be compared")
        elif before[name][OUTSIDE] == now[name][OUTSIDE]:
            doubts.append(f"{_title(name)} differs inside an object of a library")
        else:
            changes.append(f"{_title(name)} has changed")
    for state, causes in (State.CHANGED, changes), (State.IN_DOUBT, doubts):
        if causes:
            return Verdict(state, ", ".join(list(dict.fromkeys(causes))[:3]))
    return SAME


def _differing(before: Mapping[str, bytes], now: Mapping[str, bytes]) -> list[str]:
    """The names of the user's own functions and variables come first."""
    names = [name for name in now if before.get(name, now[name]) != now[name]]
    return sorted(names, key=lambda name: not name.startswith("`"))


def _title(name: str) -> str:
    return name.partition("\n")[0]


def _add_process_context(hasher: PartHasher, options: TaskOptions, settings: Mapping[str, Settings]) -> None:
    hasher.add_plain("the version of Python", (sys.version, os.uname().machine), is_code=True)
    hasher.add_plain(
        "the version of RustRay", (sys.modules["rustray"].__version__, RECORD_FORMAT), is_code=True
    )
    hasher.add_plain("the option num_gpus", (options.num_gpus > 0, options.accelerator_type), is_code=True)
    hasher.add_plain("the working directory", os.getcwd())
    unused = _WITHOUT_EFFECT | {
        name for name in _WITHOUT_DEFAULTS if name.split(".")[0] not in hasher.libraries
    }
    hasher.add_setting(
        "a setting of a library",
        {name: values for name, values in settings.items() if values and name not in unused},
    )
    session = current_or_none()
    info: Mapping[str, Any] = session.info if session else {}
    job = info.get("runtime_env") or {}
    engine = dict(info["engine_env"][0]) if "engine_env" in info else {}
    own = dict(runtime_env.RuntimeEnv(options.runtime_env))
    # Intel's libraries set these variables when they are imported.
    changed = session.process_context.changes().variables if session and session.process_context else ()
    changed = [(name, value) for name, value in changed if not name.startswith("KMP_")]
    hasher.add_plain(
        "an environment variable", (changed, [env.get("env_vars") for env in (job, engine, own)])
    )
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
            hasher.doubt = f"{path} has changed since init() sent it to the cluster"


class _InputHasher(ValueHasher):
    """Hashes inputs. The code in them, such as their class, is hashed only once."""

    def __init__(self, with_versions: bool) -> None:
        super().__init__({})
        self._with_versions = with_versions
        self._code: dict[int, tuple[bytes, bytes, PartHasher]] = {}

    def key(self, value: object, identities: dict[bytes, bytes]) -> Key:
        self.strings = set()
        self.identities = identities
        self.doubt = ""
        self._seen = {}
        self._code_digests = b""
        name = self.digest("the input", value)
        return Key(name, self._code_digests, self.strings, self.identities, self.doubt)

    def _add_code(self, value: FunctionType | type | ModuleType) -> None:
        if id(value) not in self._code:
            hasher = PartHasher(self._with_versions, {})
            hasher.add("the input", value)
            whole = hasher.finish()
            variables = sha256(ascii(sorted(hasher.variables.items())).encode()).digest()
            self._code[id(value)] = whole, variables, hasher
        whole, variables, hasher = self._code[id(value)]
        self._write("code", variables, *map(self._substitute, hasher.identities))
        self._code_digests = sha256(self._code_digests + whole).digest()
        self.strings |= hasher.strings
        self.doubt = self.doubt or hasher.doubt
