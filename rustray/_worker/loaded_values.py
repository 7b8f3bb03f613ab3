"""`rustray.per_worker`: values that a process loads once, and keeps for later maps, cells and tasks.

1. A `PerWorker` is a recipe. The values are in a table of the process, so no pickle and no hash contains them.
2. A value is valid for a recipe with the same content, as long as the files of its loading are unchanged. Each process
   hashes its own copy of the recipe, because a task may have changed a variable before the first call.
3. A recipe has a *label*: its hash in the process that has created it. Nodes prefer the workers with the labels of a
   scheduling class. A label may choose a worker or free a value, but it never chooses a value.
4. Before a process loads a value, it frees the values whose recipes no longer exist in the program.
"""

import contextlib
import gc
import itertools
import os
import sys
import threading
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakValueDictionary

from rustray._base.errors import OptionError
from rustray._base.model.option_checks import type_text
from rustray._base.wire.messages.client_node import ValuesLoaded
from rustray._base.wire.messages.tasks import RecipeLoaded
from rustray._client.records import Running
from rustray._client.session import current_or_none
from rustray._fingerprints import Uncacheable
from rustray._fingerprints.files.events import current_observation
from rustray._fingerprints.files.loading import LoadedValue
from rustray._fingerprints.values import modules
from rustray._fingerprints.values.bytecode import CodeFacts
from rustray._fingerprints.values.parts import PartHasher
from rustray._fingerprints.values.texts import Strings, each_string
from rustray._integrations.random_numbers import keeping_global_numbers
from rustray._pickling.changes import Watch
from rustray._pickling.local_modules import importer
from rustray._worker.channel import running
from rustray.stable import stable_name


class _Content(NamedTuple):
    """What a recipe consists of.

    `classes` are compared by identity, because `isinstance` fails for an instance of a class that was defined again.
    """

    digest: bytes
    classes: frozenset[object]
    strings: Strings
    names: frozenset[str]
    """The strings that may name environment variables."""

    def matches(self, other: _Content) -> bool:
        return self.digest == other.digest and self.classes == other.classes


@dataclass(eq=False)
class _Loaded:
    """A value. `task` has used it last. `variables` are the results of `_environment` before and after the loading.

    `content` is the recipe before the loading. `content_after` differs if the factory has changed its local modules.
    """

    source: LoadedValue[Any]
    content: _Content
    content_after: _Content
    variables: list[dict[str, str]]
    task: Running | None = None


_lock = threading.RLock()
_loaded: dict[bytes, _Loaded] = {}
"""The values of this process by their labels."""
_created: WeakKeyDictionary[PerWorker[Any], bool] = WeakKeyDictionary()
"""The recipes of this process, except those of its tasks' senders, and whether `_existing` has not seen each."""
_received: WeakValueDictionary[int, PerWorker[Any]] = WeakValueDictionary()
"""The unpickled recipes, the oldest first."""
_arrivals = itertools.count()
_wanted: list[bytes] = []
"""The labels of all recipes that existed in the sender of the last used recipe."""


def per_worker[**P, T](factory: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> PerWorker[T]:
    """Return a function that gives `factory(*args, **kwargs)`. Each process loads this value once, at its first call.

    A worker keeps the value for later maps, cells and tasks. It loads again if the factory, its variables, the
    arguments or the files of the loading have changed. docs/maps.md has all rules.

    Raises
    ------
    OptionError
        `factory` is not callable.

    Examples
    --------
    >>> model = rustray.per_worker(SentenceTransformer, "sentence-transformers/all-MiniLM-L6-v2")
    >>> vectors = rustray.map(lambda texts: model().encode(texts), sentences, batch_size=64)
    """
    if not callable(factory):
        raise OptionError(
            f"per_worker() needs a function or a class, not {type_text(factory)}. Write per_worker(load, path), "
            "and not per_worker(load(path))."
        )
    recipe = PerWorker[T](partial(factory, *args, **kwargs))
    _created[recipe] = True
    return recipe


class PerWorker[T]:
    """The result of `rustray.per_worker`. Call it to get the value."""

    _content: _Content | None = None
    _watch: Watch | None = None
    _label = b""
    _senders_labels: tuple[bytes, ...] = ()
    """Empty in the process that has created the recipe."""
    _scope: object = None
    """The task, or the observer of the map, for which the files were checked."""

    def __init__(self, recipe: Callable[[], T]) -> None:
        self.recipe = recipe

    def __call__(self) -> T:
        task = running.get()
        observation = current_observation()
        scope = observation.observer if observation else task
        loaded = _loaded.get(self._label)
        if scope is None or scope is not self._scope or loaded is None or loaded.content is not self._content:
            # This variable would keep an outdated value during the loading.
            del loaded
            with task.clock.paused() if task and task.clock else contextlib.nullcontext(), _lock:
                loaded = self._find(task)
                self._scope = scope
        return loaded.source.value  # type: ignore[no-any-return]

    def _find(self, task: Running | None) -> _Loaded:
        content = self._read(task)
        if task is None:
            _created.setdefault(self, False)
        elif self._senders_labels:
            _wanted[:] = self._senders_labels
        if not _is_valid(_loaded.get(self._label), content):
            self._load(task, content)
        loaded = _loaded[self._label]
        loaded.task = task
        loaded.source.use()
        # Equal contents become one object, so that `__call__` can compare them quickly.
        self._content = loaded.content
        return loaded

    def _read(self, task: Running | None) -> _Content:
        """Hash the recipe if it may have changed. A task need not search a snapshot again for each batch."""
        is_copy = task is not None and bool(self._senders_labels)
        if self._content is None or (not is_copy and (self._watch is None or self._watch.change())):
            self._content = _content_of(self.recipe)
            if not is_copy:
                self._watch = Watch(self.recipe)
            if not self._senders_labels:
                self._label = self._content.digest
        return self._content

    def _load(self, task: Running | None, content: _Content) -> None:
        wanted = {*_wanted, *(recipe._label for recipe in _existing())}
        kept = {
            label for label, loaded in _loaded.items() if label in wanted or (task and loaded.task is task)
        }
        free_values(_loaded.keys() - (kept - {self._label}))
        before = _environment(content)
        try:
            # The random numbers of an element must not depend on whether its worker had the value.
            with keeping_global_numbers() if task else contextlib.nullcontext():
                source = LoadedValue(self.recipe, content.strings)
        except Exception as error:
            # See `maps.worker.batch`. Some errors allow no attribute, but all have a dict.
            vars(error)["_has_failed_to_load"] = True
            raise
        # Changes that the factory has made are no reason to run it again. A worker's modules keep them for later maps.
        content_after = _content_of(self.recipe) if importer.in_use else content
        _loaded[self._label] = _Loaded(source, content, content_after, [before, _environment(content)])
        if self._watch is not None:
            self._watch = Watch(self.recipe)
        _report()
        if task is not None and _has_lease():
            task.notify(RecipeLoaded(self._label))

    def label(self) -> bytes:
        if not self._senders_labels:
            self._read(None)
        return self._label

    def __reduce__(self) -> tuple[object, ...]:
        """Hashes do not call this. They use only `recipe`."""
        label = self.label()
        labels = {label, *_wanted, *(recipe._label or recipe.label() for recipe in _existing())}
        state = {"recipe": self.recipe, "_label": label, "_senders_labels": tuple(sorted(labels))}
        return _empty_recipe, (), state

    def __repr__(self) -> str:
        factory = getattr(self.recipe, "func", None)
        return f"per_worker({getattr(factory, '__qualname__', type(factory).__name__)})"


@stable_name("per_worker_recipe")
def _empty_recipe() -> PerWorker[Any]:
    recipe = _received[next(_arrivals)] = object.__new__(PerWorker)
    return recipe


def warm_up(*labels: str) -> None:
    """Load these values of the function that has just arrived, before its first call: see `_client.warm_ups`."""
    newest = {recipe._label.hex(): recipe for recipe in _received.copy().values()}
    for label in labels:
        if label in newest:
            with contextlib.suppress(Exception):  # a call that needs the value loads it again, and fails
                newest[label]()


class _RecipeHasher(PartHasher):
    """Hashes a module that is not imported by its file, however new this file is.

    The cache distrusts a new file, because other processes may have imported an earlier version. But a recipe runs
    in the process that hashes it. And on a server, each synced file may be newer than the worker.
    """

    def _read_module(self, name: str, file: str) -> CodeFacts:
        if name in sys.modules:
            return super()._read_module(name, file)
        try:
            return modules.read_source(file)
        except SyntaxError as error:  # the factory may never import this module
            raise Uncacheable(f"{file} cannot be compiled: {error}") from None


def _content_of(recipe: object) -> _Content:
    hasher = _RecipeHasher(with_versions=False, streams={})
    hasher.add("the recipe", recipe)
    digest = hasher.finish()
    names = frozenset(each_string(hasher.strings))
    return _Content(uuid.uuid4().bytes if hasher.doubt else digest, hasher.classes(), hasher.strings, names)


def _existing() -> list[PerWorker[Any]]:
    """Return the recipes of this process. A new one may replace one to which only the garbage of a map refers."""
    if len(_created) > 1 and any(_created.values()):
        gc.collect()
    recipes = list(_created)
    _created.update(dict.fromkeys(recipes, False))
    return recipes


def _is_valid(loaded: _Loaded | None, content: _Content) -> bool:
    if loaded is None or not (content.matches(loaded.content) or content.matches(loaded.content_after)):
        return False
    return _environment(content) in loaded.variables and loaded.source.is_valid()


def _environment(content: _Content) -> dict[str, str]:
    """Return the environment variables that the recipe names. Imports set many others, which are no reason to load."""
    return {name: value for name, value in os.environ.items() if name in content.names}


def all_values() -> list[object]:
    return [loaded.source.value for loaded in list(_loaded.values())]


def free_values(labels: set[bytes] | None = None) -> None:
    """Free some values, or all values."""
    labels = set(_loaded) if labels is None else labels
    for label in labels:
        if label in _loaded:
            _loaded.pop(label).source.release()
    if labels:
        # The modules of a model refer to each other, and the next model may need their memory.
        gc.collect()
        _report()


def _has_lease() -> bool:
    session = current_or_none()
    return session is not None and session.backend.has_leases and session.hooks.hosted_actor is None


def _report() -> None:
    session = current_or_none()
    if session is not None and session.is_worker and session.backend.has_nodes:
        session.send(ValuesLoaded(list(_loaded)))
