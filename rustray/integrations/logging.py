"""The `logging` settings of a program, which also apply in its tasks.

A task prints its log records with the levels and the format of the program. The settings travel with the code of each
function, so a notebook can change them at any time.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, TextIO

from rustray.errors import OptionError
from rustray.integrations import SettingsAccess


class _Settings(NamedTuple):
    """The settings of one logger.

    Attributes
    ----------
    printing: the level and formatter of the handler that prints.
    has_own_class: a library creates the logger with its own class, as astropy does. The import of the library fails
        if the logger already exists.
    """

    level: int
    propagate: bool = True
    printing: tuple[int, logging.Formatter] | None = None
    has_own_class: bool = False


LoggerSettings = dict[str, _Settings]

TEXT_FORMAT = "%(asctime)s\t%(levelname)s %(filename)s:%(lineno)s -- %(message)s"


@dataclass(frozen=True)
class LoggingConfig:
    """The argument `logging_config` of `init`, as in Ray. It sets up the root logger of the program and of its tasks.

    Parameters
    ----------
    encoding: "TEXT", or "JSON" for one JSON object a line.
    log_level: the lowest level that is printed, such as "DEBUG".
    additional_log_standard_attrs: more attributes of `logging.LogRecord` for each line, such as ["name"].
    """

    encoding: str = "TEXT"
    log_level: str = "INFO"
    additional_log_standard_attrs: Sequence[str] = ()

    def __post_init__(self) -> None:
        if self.encoding not in ("TEXT", "JSON"):
            raise OptionError(f"encoding={self.encoding!r} is not allowed. Use 'TEXT' or 'JSON'.")
        if not isinstance(logging.getLevelName(self.log_level), int):
            raise OptionError(
                f"log_level={self.log_level!r} is not a level of logging. Use a level such as 'INFO'."
            )

    def apply(self) -> None:
        names = tuple(self.additional_log_standard_attrs)
        formatter = logging.Formatter(TEXT_FORMAT + "".join(f" {name}=%({name})s" for name in names))
        if self.encoding == "JSON":
            formatter = _JsonFormatter(names)
        root = logging.getLogger()
        if not root.handlers:
            root.addHandler(_Printer())
        for handler in root.handlers:
            handler.setFormatter(formatter)
        root.setLevel(self.log_level)


class _JsonFormatter(logging.Formatter):
    def __init__(self, names: tuple[str, ...]) -> None:
        super().__init__()
        self._names = ("levelname", "filename", "lineno", "process", *names)

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, object] = {"asctime": self.formatTime(record), "message": record.getMessage()}
        line |= {name: getattr(record, name, None) for name in self._names}
        if record.exc_info:
            line["exc_text"] = self.formatException(record.exc_info)
        return json.dumps(line, default=str)


class _Printer(logging.StreamHandler[TextIO]):
    """Writes to the current `sys.stderr`, which may be replaced at any time."""

    def __init__(self) -> None:
        logging.Handler.__init__(self)

    stream = property(lambda _self: sys.stderr)


def read_loggers() -> LoggerSettings:
    """Return the loggers' settings that differ from the defaults of Python."""
    root = logging.getLogger()
    loggers = {"": root, **root.manager.loggerDict}
    settings = {
        name: _settings(logger) for name, logger in loggers.items() if isinstance(logger, logging.Logger)
    }
    return {
        name: current
        for name, current in settings.items()
        if current != _default(name)
        and not (current.printing and name and _is_set_up_by_library(name, current.printing[1]))
    }


def _settings(logger: logging.Logger) -> _Settings:
    if isinstance(logger, logging.RootLogger) or type(logger) is logging.Logger:
        return _Settings(logger.level, logger.propagate, _printing(logger))
    return _Settings(logger.level, logger.propagate, has_own_class=True)


def _is_set_up_by_library(name: str, formatter: logging.Formatter) -> bool:
    """Return whether a library has its own formatter for this logger, as PyTorch and Jupyter kernels have.

    A worker would import the library to load the formatter. The logger of a kernel has the name of an application of
    traitlets, such as "IPKernelApp".
    """
    library = type(formatter).__module__.partition(".")[0]
    return library in (name.partition(".")[0], "traitlets")


def _default(name: str) -> _Settings:
    return _Settings(logging.NOTSET if name else logging.WARNING)


def _printing(logger: logging.Logger) -> tuple[int, logging.Formatter] | None:
    """Return the level and formatter of the printing handler with the lowest level. Handlers for files are ignored."""
    streams = (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
    handlers = [
        handler
        for handler in logger.handlers
        if getattr(handler, "stream", sys.stderr) in streams and not isinstance(handler, logging.NullHandler)
    ]
    if not handlers:
        return None
    handler = min(handlers, key=lambda each: each.level)
    return handler.level, handler.formatter or logging.Formatter()


_used: LoggerSettings = {}
_added: dict[str, logging.Handler] = {}


def use_loggers(settings: LoggerSettings) -> None:
    """Apply these settings to the loggers of this worker. They replace the settings of the previous call."""
    global _used
    existing = logging.getLogger().manager.loggerDict
    for name, wanted in {**{name: _default(name) for name in _used}, **settings}.items():
        own_class = wanted.has_own_class or (name in _used and _used[name].has_own_class)
        if own_class and not isinstance(existing.get(name), logging.Logger):
            continue
        logger = logging.getLogger(name)
        level, propagate, printing, _own_class = wanted
        logger.setLevel(level)
        logger.propagate = propagate
        if name in _added:
            logger.removeHandler(_added.pop(name))
        if printing is not None and not logger.handlers:  # a module may have added its own handler here, too
            handler = _added[name] = _Printer()
            handler.setLevel(printing[0])
            handler.setFormatter(printing[1])
            logger.addHandler(handler)
    _used = settings


SETTINGS = SettingsAccess(read_loggers, use_loggers)
