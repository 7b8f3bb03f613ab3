"""Gives the workers the settings that the notebook has made inside libraries, as a setup step.

An assignment brings the present value of its place. A call is repeated. Nobody knows which libraries some work will
import, so it gets all settings. Each new version of the step starts new workers, so equal settings keep their step.
"""

import ast
import functools
import os
import pkgutil
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from hashlib import sha256
from typing import Any, NamedTuple

import rustray._pickling as serialization
from rustray._api.setup import new_step
from rustray._base.errors import SerializationError
from rustray._base.wire.messages.queries import ListNodes
from rustray._cells.code.assigned_names import identifiers_in
from rustray._cells.code.library_settings import AUTOLOG, MAX_RUNS, START_METHOD, Setting
from rustray._cells.variables.setting_lines import LibrarySettings, SettingLine, run_lines, use_settings
from rustray._client import setup_steps
from rustray._client.session import Session
from rustray._client.setup_steps import SETTINGS, Step
from rustray._pickling import modules

_SECRET = re.compile(
    r"passw|secret|token\b|credential|auth\b|authoriz|(api|access|private|licen[cs]e|set)_?key", re.I
)
_VALUE = "__value__"
_KEPT_STEPS = 4

_steps: dict[bytes, Callable[[], Step]] = {}
"""The last steps by their contents. Two functions that are called in turns may need different ones."""


class _Unsendable(Exception):
    """Its text is the reason."""


class Refusal(NamedTuple):
    setting: Setting
    reason: str

    def __str__(self) -> str:
        setting = self.setting
        remedy = "Run that line in a cell that begins with %%remote --setup."
        if not setting.is_certain and setting.site.call:
            remedy = "Run its cell again, or put %load_ext rustray above it."
        return (
            f"the workers cannot get the setting `{setting.site.shown}`, because {self.reason}. Without it, "
            f"{setting.package} may give other values. {remedy}"
        )


def send_settings(
    session: Session,
    settings: Sequence[Setting],
    is_own: Callable[[Setting], bool],
    *,
    may_refuse: bool = True,
) -> list[Refusal]:
    """Let the next work of this thread get the settings. Return those that cannot be sent.

    The work repeats its own settings itself. So they cannot make it fail, and they do not count for the cache.
    Neither can the settings of a local module, because the work may call their function.
    With `may_refuse`, a worker fails if it imports a library whose setting has certainly run and cannot be sent.
    """
    is_only_here = functools.cache(lambda: _is_only_here(session))
    lines: dict[str, dict[bytes, SettingLine]] = defaultdict(dict)
    counted: dict[bytes, SettingLine] = {}
    refusals = []
    for setting in settings:
        is_optional = is_own(setting) or setting.site.is_in_module
        try:
            line = _line_for(setting, is_only_here)
        except _Unsendable as reason:
            refusals += [] if is_optional else [Refusal(setting, str(reason))]
            continue
        if line is not None:
            if is_optional or setting.site.is_undoing:  # the line that it undoes may have run again since
                line = line._replace(source=f"try: {line.source}\nexcept Exception: pass")
            mark = _hash_of_line(line)
            tables = [lines[_library_of(setting)]]
            if not is_own(setting):
                tables.append(counted)
            for table in tables:
                table.pop(mark, None)
                table[mark] = line
    errors = {
        _library_of(refusal.setting): f"This work imports {refusal.setting.package}, but {refusal}"
        for refusal in refusals
        if may_refuse and refusal.setting.is_certain
    }
    setup_steps.use_settings(_step_for(lines, counted, errors) if lines or errors else None)
    return refusals


def _hash(*parts: object) -> bytes:
    return sha256(ascii(parts).encode()).digest()


def _hash_of_line(line: SettingLine) -> bytes:
    packed = serialization.serialize(line, "setting")
    return _hash(sha256(packed.pickle).digest(), *(sha256(buffer).digest() for buffer in packed.buffers))


def _can_be_sent(variables: object) -> bool:
    """A step outlives its cluster, so it cannot have an ObjectRef."""
    try:
        return not serialization.serialize(variables, "setting").refs
    except SerializationError:
        return False


def _step_for(
    lines: dict[str, dict[bytes, SettingLine]], counted: dict[bytes, SettingLine], errors: dict[str, str]
) -> Step:
    key = _hash({name: list(table) for name, table in lines.items()}, list(counted), errors)
    if (describe := _steps.pop(key, None)) is None:
        libraries = {
            name: LibrarySettings(_hash(*lines[name]), _packed(lines[name].values()), errors.get(name, ""))
            for name in [*lines, *errors]
        }
        function = functools.partial(use_settings, libraries)
        hashed = functools.partial(run_lines, list(counted.values()))
        describe = new_step(SETTINGS, "A setting of the notebook", function, lambda: None, hashed=hashed)
    _steps[key] = describe
    for old in list(_steps)[:-_KEPT_STEPS]:
        _steps.pop(old, None)
    return describe()._replace(has_key=bool(counted), needs_cold_workers=bool(errors))


def _packed(lines: Iterable[SettingLine]) -> list[SettingLine] | bytes:
    """Return a pickle, which a worker opens later. But the user's own code travels only in a snapshot."""
    lines = list(lines)
    packed = serialization.serialize(lines, "setting")
    own = "__main__", *(local.name for local in modules.all_local())
    if packed.buffers or any(name.encode() in packed.pickle for name in own):
        return lines
    return packed.pickle


def _library_of(setting: Setting) -> str:
    """Return the module whose import needs a setting. A namespace package, such as `google`, runs no code."""
    if setting.path.endswith(AUTOLOG):
        return ""
    name, *parts = setting.path.split(".")
    for part in parts:
        if modules.variables_of(sys.modules.get(name)).get("__file__") or f"{name}.{part}" not in sys.modules:
            break
        name += f".{part}"
    return name


def _line_for(setting: Setting, is_only_here: Callable[[], bool]) -> SettingLine | None:
    """Return None if the notebook has no such place, because then its line has failed. Raises _Unsendable."""
    site = setting.site
    if setting.package not in sys.modules:
        return None
    if setting.path == START_METHOD:  # a second call would fail
        method = sys.modules["multiprocessing"].get_start_method(allow_none=True)
        return SettingLine(f"start({method!r}, force=True)", {"start": START_METHOD}, {})
    if not setting.is_complete:
        raise _Unsendable(f"its line has run with more than {MAX_RUNS:,} different values")
    try:
        own = {name: pkgutil.resolve_name(origin) for name, origin in setting.origins.items()}
    except ImportError, AttributeError, ValueError:
        raise _Unsendable("its object has no name that they can import") from None
    line = None
    keys = identifiers_in(site.place) - own.keys()
    if site.call is None and (setting.is_certain or not keys):
        variables = {name: setting.variables[name] for name in sorted(keys & setting.variables.keys())}
        try:
            value: Any = eval(site.text, own | variables)
        except Exception:  # a getter is the library's code
            return None
        if _can_be_sent(variables := variables | {_VALUE: value}):
            origins = {
                name: setting.origins[name] for name in sorted(identifiers_in(site.place) & own.keys())
            }
            line = SettingLine(f"{site.text} = {_VALUE}", origins, variables)
    if line is None:
        if not setting.is_certain:
            raise _Unsendable("its line may not have run as it would now")
        if isinstance(site.statement, ast.AugAssign) or not _can_be_sent(setting.variables):
            raise _Unsendable("its value cannot be pickled")
        line = SettingLine(ast.unparse(site.statement), setting.origins, setting.variables)
    names = (value for name in site.selectors if type(value := setting.variables.get(name)) is str)
    if _SECRET.search(" ".join([ast.unparse(site.statement), *names])) and not is_only_here():
        raise _Unsendable("it may be a secret, and the cluster has other machines")
    return line


def _is_only_here(session: Session) -> bool:
    """Return whether all workers are on this machine, and no other machine can join."""
    if not session.backend.has_nodes or session.info.get("on_gateway"):
        return False
    return all(
        row.get("hostname") == os.uname().nodename
        and not row.get("gateway")
        and (row.get("address") or "127.").startswith("127.")
        for row in session.requests.query(ListNodes())
    )
