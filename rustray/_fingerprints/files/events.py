"""Turns Python's audit events, such as `open`, into uses of paths, and passes them to the running element.

A `ContextVar` identifies that element, so coroutines and the threads of a Dask worker stay apart. A plain thread
inherits no context. Its events count for all running elements of the process, because any of them may have started the
thread.

Python has no audit event for some functions, such as `os.stat` and `os.fspath`. `_integrations.file_events` adds these.
"""

from __future__ import annotations

import contextlib
import fnmatch
import importlib.util
import os
import posix
import re
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from types import FrameType
from typing import TYPE_CHECKING, Any

from rustray._base import patches
from rustray._base.system.files import is_virtual
from rustray._fingerprints.files import call_sites, scripts
from rustray._fingerprints.files.appended import is_log_handler
from rustray._fingerprints.files.names import words
from rustray._fingerprints.files.stamps import MATCHING, Use
from rustray._integrations import import_reads, sqlite
from rustray._integrations.file_events import report_file_events
from rustray._integrations.opened_files import report_opened_files

if TYPE_CHECKING:
    from rustray._fingerprints.files.observer import Observation

_USES = {
    "os.access": Use.STAT,
    "os.listdir": Use.LISTED,
    "os.lstat": Use.STAT,
    "os.mkdir": Use.WRITTEN,
    "os.readlink": Use.LINK,
    "os.scandir": Use.LISTED,
    "os.stat": Use.STAT,
}
_PROGRAMS = frozenset({"os.fork", "os.forkpty", "os.system", "os.posix_spawn", "subprocess.Popen"})
_QUERIES = frozenset(
    {"fc-list", "getconf", "hostname", "ldconfig", "lscpu", "nproc", "nvidia-smi", "sysctl", "uname"}
)
"""These programs only describe the machine, as /proc does. scikit-learn runs `lscpu` in its first fit."""
_STARTERS = frozenset({"multiprocessing.popen_forkserver", "multiprocessing.popen_spawn_posix"})
"""These modules start the processes of `multiprocessing`, without one of the events of `_PROGRAMS`."""
_EVENTS = frozenset(
    {
        *_USES,
        *_PROGRAMS,
        "_posixsubprocess.fork_exec",
        "mmap.__new__",
        "open",
        "os.link",
        "os.remove",
        "os.rename",
        "os.symlink",
        "socket.connect",
        "sqlite3.connect",
    }
)
_STANDARD = os.path.dirname(os.__file__) + os.sep
_OWN = os.path.dirname(os.path.dirname(os.path.dirname(__file__))) + os.sep
_TESTS = frozenset({"exists", "isdir", "isfile"})
"""The functions of `os.path` that only test a file. Those of `pathlib` call them."""
_IMPORT_SYSTEM = importlib.__import__.__globals__
_READERS_OF_CODE = frozenset({"inspect", "traceback", "warnings", "_py_warnings", "zipimport"})
_CALLERS_OF_USER_CODE = (
    "rustray._integrations.",
    f"{__package__}.loading",
    "rustray._maps.",
    "rustray._worker.time_limits",
)
"""The modules of RustRay whose events count, because they call the user's function.

That function may be one of Python's own, as in `rustray.map(os.path.getsize, paths)`. Then no frame is the user's.
"""

_current: ContextVar[Observation | None] = ContextVar("observation", default=None)
_running: set[Observation] = set()
connections = 0
"""Counts the network connections that elements have opened.

The system counts the bytes of TLS like those of a file. So a download must not cause the note about unseen files.
"""


@contextlib.contextmanager
def observing(observation: Observation) -> Iterator[None]:
    """Send the file events of this thread or coroutine to `observation` during this block."""
    _install()
    token = _current.set(observation)
    _running.add(observation)
    try:
        yield
    finally:
        _running.discard(observation)
        _current.reset(token)


@contextlib.contextmanager
def unobserved() -> Iterator[None]:
    """The files of this block do not count for the running element."""
    observation = current_observation()
    if observation is None:
        yield
        return
    _running.discard(observation)
    try:
        yield
    finally:
        _running.add(observation)


def current_observation() -> Observation | None:
    # A thread or an asyncio task may outlive the element from which it has inherited its context.
    observation = _current.get()
    return observation if observation in _running else None


def note_interrupt() -> None:
    """This thread is about to be interrupted. See `unfinished`."""
    if (observation := current_observation()) is not None:
        observation.note_interrupt()


def observations() -> list[Observation]:
    """Return the elements for which this thread may work."""
    if (observation := current_observation()) is not None:
        return [observation]
    return list(_running)


@patches.once
def _install() -> None:
    """Install the audit hook. It cannot be removed and slows some libraries down, so this waits for its first use."""
    patches.listen(_EVENTS, _on_event)
    report_file_events(_on_event)
    import_reads.uncount_imports()


@patches.once
def observe_tables() -> None:
    """Also record the tables of SQLite that elements write."""
    sqlite.report_writes(_on_table)


@patches.once
def observe_streams() -> None:
    """Also follow the bytes that the iterations of loops write."""
    report_opened_files(_on_stream)


def _on_stream(stream: Any) -> None:
    observation = current_observation()
    if observation is not None and observation.is_of_loop and not isinstance(stream.name, int):
        with contextlib.suppress(OSError):  # the working directory is gone, so the file has no record either
            observation.files().follow(_absolute(stream.name), stream)


def _on_table(table: sqlite.Table, is_dropped: bool) -> None:
    for observation in observations():
        if added := observation.files().add_table(table, is_dropped):
            observation.note_rows(f"the {added}")


def _on_event(event: str, args: tuple[Any, ...], caller: FrameType | None) -> None:
    global connections
    if not _running:
        return
    if event in ("socket.connect", "_posixsubprocess.fork_exec"):
        if event == "socket.connect" and isinstance(args[1], tuple):  # a Unix socket has a path instead
            connections += 1
        elif _starts_process(caller) and not _is_machinery(event, caller):
            for observation in observations():
                observation.files().has_other_reader = True
        return
    if (
        event == "open"
        and type(args[0]) is str
        and args[2] & os.O_ACCMODE == os.O_RDONLY
        and not import_reads.importer.depth
    ):
        for observation in _running.copy():  # the system counts the bytes of the whole process
            observation.opened[args[0]] = observation.opened.get(args[0], 0) + 1
    if _is_machinery(event, caller):
        return
    try:
        # A loop over small files has many of the first two events, so they take the shortest way.
        if event == "open":
            use, name = _opened(_string(args[0]), flags=args[2])
            _record(use, _absolute(name), caller, flags=args[2])
        elif event == "os.stat":
            _record(Use.STAT, path := _absolute(args[0] or "."), caller)
            _record_branch(path, caller)
        else:
            _record_event(event, args, caller)
    except OSError, TypeError, ValueError:
        # It is the descriptor of an open file, or a wrong argument for which the call itself raises the right error.
        return


def _record(use: Use, path: str, caller: FrameType | None, *, flags: int | None = None) -> None:
    """`flags` are those of `open`, and None for other events. Raises RustRayError: see `unfinished`."""
    if not (is_virtual(path) or _is_installed(path)):
        for observation in observations():
            observation.add(use, path, caller)
            is_append = flags and flags & os.O_APPEND and not is_log_handler(caller)
            if is_append and observation.files().mark_as_appended(path):
                observation.note_rows(f"the file {observation.observer.paths.short(path)}")
            observation.check_unfinished(use, path, is_opened=flags is not None)


def _loop_and_user(caller: FrameType | None) -> tuple[Observation, FrameType] | None:
    """Return the running iteration, and the frame of the user's code, if that has called the standard library."""
    observation = current_observation()
    if observation is None or not observation.is_of_loop:
        return None
    while (
        caller is not None
        and str(caller.f_globals.get("__name__")).partition(".")[0] in sys.stdlib_module_names
    ):
        caller = caller.f_back
    if caller is None or _is_library(caller.f_code.co_filename) or caller.f_code.co_filename.startswith(_OWN):
        return None
    return observation, caller


def _record_branch(path: str, caller: FrameType | None) -> None:
    if caller is not None and caller.f_code.co_name in _TESTS and (running := _loop_and_user(caller)):
        observation, frame = running
        if call_sites.repeats_while_true(frame):  # it looks for a free name, as a listing would
            folder, name = os.path.split(os.path.normpath(path))
            _record_listing(f"{folder}{MATCHING}{re.escape(name)}$", caller)
        elif branch := call_sites.branch_if_missing(frame):
            observation.files().add_branch(path, branch)


def _record_listing(path: str, caller: FrameType | None) -> None:
    if running := _loop_and_user(caller):
        observation, frame = running
        listings = observation.files().listings
        if listings is not None and not call_sites.only_tests_membership(frame):
            folder, separator, expression = path.partition(MATCHING)
            listings.add(
                call_sites.site_of(frame), observation.observer.paths.short(folder) + separator + expression
            )


def _record_event(event: str, args: tuple[Any, ...], caller: FrameType | None) -> None:
    uses = [(use, _absolute(name)) for use, name in _uses(event, args)]
    if event == "os.scandir" and (expression := _glob_expression(caller)):
        uses = [(Use.MATCHED, folder + MATCHING + expression) for _use, folder in uses]
    for observation in observations():
        if event in _PROGRAMS:
            observation.files().start_program()
            observation.files().has_other_reader |= not _is_query(event, args)
        elif event == "mmap.__new__":
            observation.files().mark_as_mapped(args[0])
        elif event == "sqlite3.connect" and uses:
            observation.files().mark_as_database(uses[0][1])
        elif event == "os.rename":
            observation.files().rename(_absolute(args[0]), _absolute(args[1]))
        elif event == "os.remove":
            observation.files().remove(_absolute(args[0]))
    if event in ("os.system", "subprocess.Popen"):
        _record_scratch_files(event, args, caller)
    for use, path in uses:
        _record(use, path, caller)
        if use in (Use.LISTED, Use.MATCHED):
            _record_listing(path, caller)
        # The entries give sizes and times without an event. Libraries usually need only the names.
        if event == "os.scandir" and caller and not _is_library(caller.f_code.co_filename):
            for name in posix.listdir(path):
                _record(Use.STAT, f"{path}/{name}", caller)


def _record_scratch_files(event: str, args: tuple[Any, ...], caller: FrameType | None) -> None:
    arguments, folder = (args, "") if event == "os.system" else args[1:3]
    for path in map(_absolute, scripts.scratch_files(map(_string, arguments), _string(folder or ""))):
        _record(Use.PASSED, path, caller)
        for observation in observations():
            observation.files().mark_as_scratch(path)


def _is_query(event: str, args: tuple[Any, ...]) -> bool:
    return event in ("os.posix_spawn", "subprocess.Popen") and os.path.basename(_string(args[0])) in _QUERIES


def _starts_process(frame: FrameType | None) -> bool:
    """Return whether `multiprocessing` starts a process for the user, and not only its resource tracker."""
    while frame is not None and (module := str(frame.f_globals.get("__name__"))).startswith(
        "multiprocessing."
    ):
        if module in _STARTERS:
            return True
        frame = frame.f_back
    return False


def _uses(event: str, args: tuple[Any, ...]) -> Iterator[tuple[Use, Any]]:
    """Yield each path in the arguments of an event, with its use."""
    if event in _USES:
        yield _USES[event], args[0] or "."
    elif event == "os.fspath":
        if name := _string(args[0]):
            yield Use.PASSED, os.path.expanduser(name) if name.startswith("~") else name
    elif event in ("os.link", "os.rename", "os.symlink"):
        yield Use.WRITTEN, args[1]
    elif event == "sqlite3.connect":
        if name := sqlite.file_of(_string(args[0])):
            yield Use.PASSED, name
    elif event == "os.system":
        yield from _arguments(args[:1], folder="")
    elif event == "subprocess.Popen":
        program, arguments, folder, _variables = args
        folder = _string(folder or "")
        yield Use.STAT, os.path.join(folder, _string(program))
        if folder:
            yield Use.PASSED, folder
        yield from _arguments(arguments[1:], folder)


def _glob_expression(frame: FrameType | None) -> str:
    """Return the regular expression for which `glob` or `Path.glob` lists a folder, or "" if all names count.

    The event shows only the folder. With the pattern, a new `s1.csv` does not affect an element that searches
    `s0*.csv`.
    """
    while frame is not None and frame.f_globals.get("__name__") in ("glob", "pathlib"):
        function = frame.f_code.co_qualname
        variables = frame.f_locals
        if function == "_glob1":
            return fnmatch.translate(_string(variables.get("pattern", "*")))
        if function.endswith(("select_wildcard", "_WildcardSelector._select_from")):
            match = variables.get("match") or getattr(variables.get("self"), "match", None)
            pattern = getattr(match, "__self__", None)
            is_known = isinstance(pattern, re.Pattern) and not pattern.flags & re.IGNORECASE
            return str(getattr(pattern, "pattern", "")) if is_known else ""
        if frame.f_code.co_name not in ("_iterdir", "_listdir", "_scandir", "scandir"):
            break
        frame = frame.f_back
    return ""


def _opened(path: str, flags: int) -> tuple[Use, str]:
    """Return the use that the flags of `open` mean. Reading a compiled module counts as reading its source."""
    mode = flags & os.O_ACCMODE
    if mode == os.O_RDONLY:
        if path.endswith(".pyc") and "__pycache__" in path:
            path = importlib.util.source_from_cache(path)
        return Use.READ, path
    if flags & (os.O_TRUNC | os.O_EXCL):
        return Use.WRITTEN, path
    if flags & os.O_APPEND and mode == os.O_WRONLY:
        return Use.APPENDED, path
    return Use.UPDATED, path


def _arguments(arguments: Any, folder: str) -> Iterator[tuple[Use, str]]:
    """Yield the words in a program's arguments that may be paths. Python cannot observe what the program opens."""
    arguments = list(map(_string, arguments))
    for module in re.findall(r"(?:^| )-m ([A-Za-z_][\w.]*)", " ".join(arguments)):  # as in `python -m train`
        for ending in ".py", "/__main__.py":
            yield Use.PASSED, os.path.join(folder, module.replace(".", "/") + ending)
    for argument in arguments:
        for word in {argument, *words(argument)}:
            if word.strip("./") and not word.startswith("-"):
                yield Use.PASSED, os.path.join(folder, os.path.expanduser(word))


def _string(name: Any) -> str:
    return name if type(name) is str else str(os.fsdecode(name))


def _absolute(name: Any) -> str:
    path = _string(name)
    return path if path.startswith("/") else f"{os.getcwd().rstrip('/')}/{path}"


def _is_machinery(event: str, frame: FrameType | None) -> bool:
    """Return whether the event comes from RustRay, from the search for code, or from the import of a library."""
    # Each read of `f_code` is an audit event, and so it is slow. `f_globals` decides most cases.
    module = ""
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module == "genericpath":  # it has `exists` and `getsize`, and no detail of Python
            frame = frame.f_back
            continue
        if module.partition(".")[0] not in sys.stdlib_module_names:  # site-packages may be in Python's folder
            break
        code = frame.f_code
        if not code.co_filename.startswith((_STANDARD, "<frozen")):
            break
        if _is_detail_of_python(event, module, code.co_name, frame):
            return True
        frame = frame.f_back
    if module.startswith("rustray.") and not module.startswith(_CALLERS_OF_USER_CODE):
        return True
    importer = frame
    while importer is not None and importer.f_globals is not _IMPORT_SYSTEM:
        importer = importer.f_back
    if importer is None:
        return False
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    if frame is None or frame.f_back is None:
        return False
    is_import = frame.f_back.f_code.co_name == "_call_with_frames_removed"
    return is_import and _is_installed(frame.f_code.co_filename)


def _is_detail_of_python(event: str, module: str, function: str, frame: FrameType) -> bool:
    """Return whether this frame of the standard library uses paths that are not the element's data."""
    if event == "os.fspath":  # the standard library reports what it opens
        return module in ("os", "posixpath", "subprocess", "tempfile") or module.startswith("pathlib")
    if module == "linecache":
        return function == "checkcache" or str(frame.f_locals.get("filename")).endswith((".py", ">"))
    if module.startswith(("importlib", "_frozen_importlib")):
        # A module that is loaded by its path is data, because the fingerprint does not have it.
        return function in ("_find_and_load", "_find_spec", "set_data") or "metadata" in module
    if function == "realpath":
        return event == "os.lstat"
    return module in _READERS_OF_CODE or function.startswith("_rmtree")


def _is_library(file: str) -> bool:
    return _is_installed(file) or file.startswith("<frozen")


def _is_installed(path: str) -> bool:
    return path.startswith(_STANDARD) or "/site-packages/" in path or "/dist-packages/" in path
