"""Sends or names the state of the kernel's process that a remote cell would use."""

from collections.abc import Iterable
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any

from rustray._base.advice import advise
from rustray._base.errors import OptionError
from rustray._base.system.modules import lazy_import_of
from rustray._cells.code.cell_source import CellCode
from rustray._cells.code.library_settings import AUTOLOG, Setting, recorded
from rustray._cells.code.once import note_once
from rustray._cells.kernel.sent_settings import send_settings
from rustray._cells.kernel.setting_watch import present_settings
from rustray._cells.variables.sharing import with_globals
from rustray._client.session import Session, current
from rustray._integrations import package_of, pyro
from rustray._integrations.mlflow import active_run_name
from rustray._pickling.global_names import global_names, imported_modules


def prepare_settings(
    shell: Any, code: CellCode, *, is_workspace: bool = False, is_loop: bool = False
) -> None:
    """Send the notebook's settings of libraries with a cell. Raises OptionError for a library that it names.

    A workspace is meant to keep its own settings, and may have imported a library that this cell does not use.
    The assignments of a plain cell come back.
    """
    space = shell.user_ns
    own = recorded.of_remote_code(code.tree.body, space)
    settings = present_settings(space)
    used = with_globals(code.reads, space) if settings else {}
    paths = {setting.path for setting in own}

    def is_own(setting: Setting) -> bool:
        return setting.path in paths or setting.site.function in used

    if refusals := send_settings(current(), settings, is_own, may_refuse=not is_workspace):
        packages = _used_packages(code, space) | _packages_of(used.values())
        for refusal in refusals:
            if refusal.setting.package in packages or refusal.setting.path.endswith(AUTOLOG):
                raise OptionError(f"%%remote: {refusal}")
    for setting in () if is_workspace else own:
        if setting.site.call is None and not is_loop:
            recorded.add(setting)
        else:
            note_once(
                f"The setting `{setting.site.shown}` stays in the workers. The notebook does not get it, and later "
                "remote cells may still have it. Make it in each remote cell that depends on it, or only in a cell "
                "with %%remote --setup."
            )


def prepare_settings_of_call(space: dict[str, object], session: Session, code: object) -> None:
    """Send the notebook's settings of libraries with the function of a task or a map, or with an actor's class."""
    settings = present_settings(space)
    used = _variables_of(code, space) if settings else {}
    for refusal in send_settings(session, settings, lambda setting: setting.site.function in used):
        if not refusal.setting.is_certain and refusal.setting.package in _packages_of(used.values()):
            note_once(str(refusal))


def _variables_of(code: Any, space: dict[str, object]) -> dict[str, object]:
    """Return the notebook's variables that a function, a class or another callable object uses, and its own."""
    while isinstance(code, partial | MethodType):
        code = code.func if isinstance(code, partial) else code.__self__
    if not isinstance(code, type | FunctionType):
        code = type(code)
    parts = (
        [member for kind in code.__mro__ for member in vars(kind).values()]
        if isinstance(code, type)
        else [code]
    )
    functions = [part for part in parts if type(part) is FunctionType and part.__globals__ is space]
    names = {function.__qualname__.partition(".")[0] for function in functions}
    return with_globals(names.union(*(global_names(function).used for function in functions)), space)


def _packages_of(values: Iterable[object]) -> set[str]:
    return {
        str(vars(value).get("__name__")).partition(".")[0]
        if issubclass(type(value), ModuleType)
        else package_of(value if callable(value) else type(value))
        for value in values
    }


def note_mlflow_run(code: CellCode, space: dict[str, object]) -> None:
    """Advise before the cell runs, because it may train for an hour and log to the wrong run."""
    name = active_run_name()
    if name is not None and "mlflow" in _used_packages(code, space):
        advise(
            f"The notebook's MLflow run {name!r} is not active on the cluster, so this cell does not log to it. "
            "Start the run in the cell: with mlflow.start_run():"
        )


def note_pyro_parameters(code: CellCode, space: dict[str, object], cell: str) -> None:
    """The cell would begin with other parameters than the notebook has."""
    if not pyro.parameters():
        return
    values = with_globals(code.reads, space).values()
    of_objects = {package_of(base) for value in values for base in type(value).__mro__}
    if "pyro" in of_objects | _used_packages(code, space):
        current().output.take(None, pyro.store_note(cell))


def _used_packages(code: CellCode, space: dict[str, object]) -> set[str]:
    """Return the packages that a cell imports or reads, also through the functions of the notebook."""
    modules = {entry.module for entry in code.targets.imports}
    for value in with_globals(code.reads, space).values():
        if issubclass(type(value), ModuleType):
            modules.add(vars(value).get("__name__", ""))
        elif (lazy := lazy_import_of(value)) is not None:
            modules.add(lazy.module)
        elif type(value) is FunctionType:
            modules.add(str(value.__module__))
            modules.update(module for module, _members in imported_modules(value.__code__, ""))
    return {module.partition(".")[0] for module in modules}
