"""The fingerprint of a function or cell, and the keys of its inputs."""

from __future__ import annotations

import ast
import os
import sys
from collections import Counter
from collections.abc import Iterable, Mapping
from hashlib import sha256
from types import FunctionType, ModuleType

from rustray import runtime_env
from rustray.cache import Uncacheable
from rustray.cache.parts import PartHasher
from rustray.cache.paths import Paths
from rustray.cache.results import FunctionCache, Key
from rustray.cache.values import ValueHasher
from rustray.client.session import current_or_none
from rustray.durable import store_folder
from rustray.integrations.settings import call_settings
from rustray.model.options import TaskOptions

KEY_BYTES = 20


class Fingerprint:
    """All that the results of some code depend on, except its inputs.

    Create it in the program, after `init`, and just before the code is pickled. Raises Uncacheable.

    Parameters
    ----------
    name: the name in `rustray cache`. `cache.changes` compares the code with the last code of this name.
    code: a callable, such as the `_function` of a remote function, or the source of a cell after IPython's changes.
    options: the options of its tasks.
    values: other values that the results depend on, by their names in reasons: "`rate`" for a variable of the cell,
        or "the seed".
    by_position: whether a result also depends on the position of its input. This is always so if `generator` is set.

    Attributes
    ----------
    cache: the saved results.
    generator: the name of a variable with a random generator, or "". The fingerprint contains the generator's state,
        so the caller must derive the stream of each input from only this state and the input's position.
    """

    def __init__(
        self,
        name: str,
        code: object,
        options: TaskOptions,
        values: Mapping[str, object] | None = None,
        by_position: bool = False,
    ) -> None:
        paths = Paths()
        hasher = PartHasher(paths)
        if isinstance(code, str):
            # The compiler drops a constant in the last line, and the value is not returned after a ";".
            hasher.add_plain("the cell\nvalue", (ast.dump(ast.parse(code)), code.rstrip().endswith(";")))
            flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
            hasher.add("the cell", compile(code, "<cell>", "exec", flags, dont_inherit=True))
        else:
            hasher.add(f"`{name}`", code)
        for title, value in sorted((values or {}).items()):
            hasher.add(title, value, ("given", title))
        _add_surroundings(hasher, options)
        digest = hasher.finish()[:KEY_BYTES]
        paths.settle()
        self.cache = FunctionCache(store_folder(), name, digest, hasher.parts, hasher.files | hasher.sources)
        self.generator = hasher.generator
        self._identities, self._endings = hasher.identities, paths.endings
        self._by_position = by_position or bool(self.generator)
        self._position = 0
        self._repeats: Counter[bytes] = Counter()

    def keys(self, inputs: Iterable[object]) -> list[Key | Uncacheable]:
        """Return the key of each of the next inputs, or the reason why it has none. Call it before they are pickled.

        Equal inputs get different keys, in their order, because repeated runs of a simulation have different results.
        """
        paths = Paths(self._endings)
        hasher = _InputHasher(paths)
        keys: list[Key | Uncacheable] = []
        for value in inputs:
            self._position += 1
            try:
                digest = hasher.digest_input(value, self._identities)
            except Uncacheable as reason:
                keys.append(reason)
                continue
            number = self._position
            if not self._by_position:
                number = self._repeats[digest] = self._repeats[digest] + 1
            digest = sha256(b"%s%s%d" % (self.cache.digest, digest, number)).digest()[:KEY_BYTES]
            keys.append(Key(digest, hasher.files, hasher.identities))
        paths.settle()
        return keys


def _add_surroundings(hasher: PartHasher, options: TaskOptions) -> None:
    hasher.add_plain("the version of Python", (sys.version, os.uname().machine))
    hasher.add_plain("the version of RustRay", sys.modules["rustray"].__version__)
    hasher.add_plain("the working directory", os.getcwd())
    hasher.add_plain("a setting of a library", call_settings.current())
    hasher.add_plain("the option num_gpus", (options.num_gpus > 0, options.accelerator_type))
    hasher.add("the runtime_env", dict(runtime_env.RuntimeEnv(options.runtime_env)))
    session = current_or_none()
    if session is not None and "engine_env" in session.info:
        env, copied_at = session.info["engine_env"]
        hasher.add("the runtime_env of init()\nengine", dict(env))
        for path in filter(None, (env.get("working_dir"), *env.get("py_modules", ()))):
            if (paths := Paths()).stamp(path) and paths.changed.get(path, 0.0) > copied_at:
                raise Uncacheable(f"{path} has changed since init() sent it to the cluster")
    job = session and session.info.get("runtime_env") or {}
    # The name of a copied folder is a hash of its content. Its parent is new in each session.
    copies = [
        path.rpartition("/runtime_envs/")[2]
        for path in (job.get("cwd", ""), *job.get("sys_path", ()), *job.get("package_copies", {}).values())
    ]
    hasher.add_plain("the runtime_env of init()", (job.get("env_vars"), job.get("packages"), copies))
    if session and session.project.program and (files := session.project.program.fingerprint()):
        hasher.add_plain("a file on another machine", files)
    for name, value in session.surroundings.changes().variables if session and session.surroundings else ():
        hasher.add_plain(f"the environment variable {name}\nchanged", value)


class _InputHasher(ValueHasher):
    """Hashes the inputs of one batch. The code in them, such as their class, is hashed only once."""

    def __init__(self, paths: Paths) -> None:
        super().__init__(paths)
        self._code: dict[int, tuple[bytes, PartHasher]] = {}

    def digest_input(self, value: object, identities: dict[bytes, bytes]) -> bytes:
        self.files, self.identities, self._seen = {}, identities, {}
        digest = self.digest("the input", value)
        return sha256(digest + b"".join(self.files.values())).digest() if any(self.files.values()) else digest

    def _add_code(self, value: FunctionType | type | ModuleType) -> None:
        if id(value) not in self._code:
            hasher = PartHasher(self._paths)
            hasher.add("the input", value)
            self._code[id(value)] = hasher.finish(), hasher
        digest, hasher = self._code[id(value)]
        self._write("code", digest, *map(self._substitute, hasher.identities))
        self.files |= hasher.files
