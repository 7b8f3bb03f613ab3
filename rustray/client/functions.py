"""The functions and actor classes of a program: their code, their signatures, and the methods that callers know."""

from __future__ import annotations

import functools
import inspect
import math
import pickle
from collections.abc import Callable
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from rustray import serialization
from rustray.client.objects import ObjectRef
from rustray.client.records import RetryOn, num_returns_of
from rustray.client.surroundings import UNCHANGED, Changes
from rustray.model.options import MethodOptions
from rustray.serialization.annotations import lazy_signature


class Code(NamedTuple):
    """A pickled function. `refs` keep captured objects alive while the code may still be sent to workers."""

    key: bytes
    pickle: bytes
    name: str
    refs: tuple[ObjectRef, ...] = ()
    surroundings: Changes = UNCHANGED
    """The working directory and the environment variables of its tasks."""
    is_batch: bool = False
    """Whether each task is a batch itself. A worker then gets one task at a time, so none waits behind a long one."""


class LastCall(BaseException):
    """The last call of a `LimitedCalls` raises this exception. The worker sends the result and ends its process."""

    def __init__(self, value: object, error: BaseException | None = None) -> None:
        self.value = value
        self.error = error


class LimitedCalls:
    """A function with the option `max_calls`. Each worker has its own copy, which counts the calls."""

    def __init__(self, function: Callable[..., object], limit: int) -> None:
        functools.update_wrapper(self, function)
        self.function = function
        self._left = limit

    def __call__(self, *args: object, **kwargs: object) -> Any:
        self._left -= 1
        value = None
        error = None
        try:
            value = self.function(*args, **kwargs)
        except Exception as raised:
            error = raised
        if self._left <= 0:
            raise LastCall(value, error)
        if error is not None:
            raise error
        return value


def code_of(module: str, attributes: dict[str, Any]) -> list[CodeType]:
    """Return the code of the functions and methods that a module has defined."""
    code = []
    for value in list(attributes.values()):
        # Attributes of other objects may have side effects, such as a warning.
        if issubclass(type(value), type | FunctionType) and value.__module__ == module:
            members = list(vars(value).values()) if isinstance(value, type) else [value]
            code += [member.__code__ for member in members if type(member) is FunctionType]
    return code


def signature_of(function: Callable[..., object]) -> tuple[inspect.Signature | None, float, float]:
    """Return the signature, and the minimum and maximum number of positional arguments.

    A call without keywords needs no further check if its number of arguments is in this range. The signature is None
    for compiled functions. Decorators are not followed, because they may change the parameters.
    """
    try:
        signature = lazy_signature(function, follow_wrapped=False)
    except (ValueError, TypeError):
        return None, 0, math.inf
    least = 0.0
    most = 0.0
    for parameter in signature.parameters.values():
        if parameter.kind is parameter.VAR_POSITIONAL:
            most = math.inf
        elif parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD):
            most += 1
            least += parameter.default is parameter.empty
        elif parameter.kind is parameter.KEYWORD_ONLY and parameter.default is parameter.empty:
            least = math.inf  # a call without keywords is never valid
    return signature, least, most


def call_name(actor: str, function: str) -> str:
    """Return the name of a call: its option `name`, or the names of the class and the method, such as "Counter.add".

    `function` is "METHOD", "METHOD@GROUP" or "METHOD@GROUP@NAME".
    """
    if "@" not in function:
        return f"{actor}.{function}"
    method, _group, name = (*function.split("@", 2), "")[:3]
    return name or f"{actor}.{method}"


def group_of(function: str) -> str:
    """Return the concurrency group of a call, or "" for the default group. See `call_name`."""
    return function.split("@", 2)[1] if "@" in function else ""


_DEFAULT = MethodOptions()


class Method(NamedTuple):
    """The facts about a method that callers need, as plain values."""

    num_returns: int | str = 1
    retries: int | None = None  # `max_task_retries` of the method, None to use the actor's value
    group: str = ""  # the name of its concurrency group
    retry_exceptions: bool | str = False  # or the pickled exception types in hexadecimal
    least: float = 0  # a valid call without keywords has `least` to `most` arguments
    most: float = math.inf
    parameters: dict[str, int] | None = None  # the kind of each one (`inspect.Parameter`); None if unknown
    optional: tuple[str, ...] = ()  # the parameters with a default
    ahead: int = -1  # the option `_generator_backpressure_num_objects`
    timeout: float | None = None

    @classmethod
    def of(cls, member: Any) -> Method:
        function = getattr(member, "__func__", member)
        options: MethodOptions = getattr(function, "__rustray_method__", _DEFAULT)
        signature, least, most = signature_of(function)
        parameters = [*signature.parameters.values()] if signature is not None else []
        if not isinstance(member, staticmethod):
            if not parameters or parameters[0].kind > inspect.Parameter.POSITIONAL_OR_KEYWORD:
                return cls(num_returns_of(None, function)).changed(options)
            del parameters[0]  # self or cls
            least = max(0, least - 1)
            most = most - 1
        kinds = {each.name: int(each.kind) for each in parameters}
        optional = tuple(each.name for each in parameters if each.default is not each.empty)
        method = cls(num_returns_of(None, function), None, "", False, least, most, kinds, optional)
        return method.changed(options)

    def changed(self, options: MethodOptions) -> Method:
        """Return this method with the given options. Options that are None stay as they are."""
        retry_exceptions: bool | str = self.retry_exceptions
        if isinstance(options.retry_exceptions, tuple):
            retry_exceptions = serialization.serialize(
                options.retry_exceptions, "retry_exceptions"
            ).pickle.hex()
        elif options.retry_exceptions is not None:
            retry_exceptions = options.retry_exceptions
        return self._replace(
            num_returns=self.num_returns if options.num_returns is None else options.num_returns,
            ahead=options._generator_backpressure_num_objects or self.ahead,
            retries=self.retries if options.max_task_retries is None else options.max_task_retries,
            group=options.concurrency_group or self.group,
            retry_exceptions=retry_exceptions,
            timeout=options.timeout or self.timeout,
        )

    def check(self, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        """Raise TypeError if the method does not accept these arguments."""
        if self.parameters is not None:
            _signature(tuple(self.parameters.items()), self.optional).bind(*args, **kwargs)

    def retried_exceptions(self) -> RetryOn:
        chosen = self.retry_exceptions
        return tuple(pickle.loads(bytes.fromhex(chosen))) if isinstance(chosen, str) else chosen


_KINDS = (
    inspect.Parameter.POSITIONAL_ONLY,
    inspect.Parameter.POSITIONAL_OR_KEYWORD,
    inspect.Parameter.VAR_POSITIONAL,
    inspect.Parameter.KEYWORD_ONLY,
    inspect.Parameter.VAR_KEYWORD,
)


@functools.cache
def _signature(kinds: tuple[tuple[str, int], ...], optional: tuple[str, ...]) -> inspect.Signature:
    return inspect.Signature(
        [
            inspect.Parameter(
                name, _KINDS[kind], default=None if name in optional else inspect.Parameter.empty
            )
            for name, kind in kinds
        ]
    )


TERMINATE = "__ray_terminate__"
READY = "__ray_ready__"
CALL = "__ray_call__"
OF_EVERY_ACTOR = {TERMINATE: Method(), READY: Method(), CALL: Method()}
"""Methods of every actor: end the actor, report that it is ready, and call a function with the actor's instance."""
