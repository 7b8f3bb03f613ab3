"""Defines what users hold of an actor: its class, its handles and their methods."""

# mypy: disable-error-code="overload-overlap"

from __future__ import annotations

import inspect
import pickle
import sys
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator, Mapping
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Generic,
    NamedTuple,
    Never,
    TypeAlias,
    Unpack,
    cast,
    overload,
)

import rustray._pickling as serialization
from rustray._base.errors import OptionError, PendingCallsLimitExceeded
from rustray._base.model import ids
from rustray._base.model.generic import T_co
from rustray._base.model.options import ActorOptions, MethodOptions, NumReturns
from rustray._base.wire.messages.client_node import (
    ActorArguments,
    ActorFailed,
    ActorUnreferenced,
    CreateActor,
)
from rustray._base.wire.messages.queries import DescribeActor, FoundActor
from rustray._base.wire.messages.specs import ActorSpec, HandleSpec, MethodSpec
from rustray._base.wire.messages.tasks import Call
from rustray._client.actor_target import OF_EVERY_ACTOR, Method, methods_of
from rustray._client.arguments import PackedArguments
from rustray._client.imports import import_key
from rustray._client.process_context import Changes, changed_devices
from rustray._client.records import Entry, failed_argument, returns_of, with_dependencies
from rustray._client.scheduling_classes import (
    ClassEnvironment,
    changed_process_context,
    class_environment,
    placement_fields,
)
from rustray._client.session import Session, auto_init, current
from rustray._client.setup_steps import prepare_for, with_setup
from rustray._client.tasks import TaskTemplate, any_arguments
from rustray._pickling import copies
from rustray._pickling.annotations import lazy_signature
from rustray._pickling.bindings import Bindings, Variable
from rustray._pickling.snapshot import PackedSnapshot
from rustray.stable import stable_name

if TYPE_CHECKING:
    from rustray._api import signatures as typed
    from rustray._client.actor_target import ActorTarget
    from rustray._client.objects import ObjectRef
    from rustray._client.streams import ObjectRefGenerator


ASYNC_CONCURRENCY = 1000
"""Default number of calls at a time for an actor with async methods. Ray has the same default."""


@overload
def method[**P](
    function: Callable[Concatenate[Any, P], Never], /
) -> typed.Method[P, Any, ObjectRef[Any]]: ...
@overload
def method[**P, R](
    function: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]], /
) -> typed.Method[P, Coroutine[Any, Any, R], ObjectRef[R]]: ...
@overload
def method[**P, R](
    function: Callable[Concatenate[Any, P], Iterator[R] | AsyncIterator[R]], /
) -> typed.Method[P, Any, ObjectRefGenerator[R]]: ...
@overload
def method[**P, R](function: Callable[Concatenate[Any, P], R], /) -> typed.Method[P, R, ObjectRef[R]]: ...
@overload
def method(**options: Unpack[typed.MethodKeywords]) -> typed.MethodDecorator: ...
@overload
def method(
    *, num_returns: typed.Several, **options: Unpack[typed.MethodKeywords]
) -> typed.FixedMethodDecorator[typed.Refs]: ...
@overload
def method(
    *, num_returns: NumReturns, **options: Unpack[typed.MethodKeywords]
) -> typed.FixedMethodDecorator[Any]: ...
def method(function: object = None, /, **options: object) -> object:
    """Set options for a method of an actor class. Without options, it only helps type checkers: see `ActorProxy`.

    Other Parameters
    ----------------
    num_returns
        Number of refs that a call returns.
    concurrency_group
        The name of the group whose limit applies to this method: see `rustray.remote`.
    max_task_retries
        How often a call is retried if the actor dies; by default the value for the whole actor.
    retry_exceptions
        Also retry a call that raises an exception: True, or a list of exception types.
    timeout
        Seconds that each call may run. If a call does not react to the interrupt, the actor is killed.

    Raises
    ------
    OptionError
        An option is not allowed.

    Examples
    --------
    >>> @rustray.remote
    ... class Reader:
    ...     @rustray.method(num_returns=2)
    ...     def read(self, path):
    ...         return open(path).read(), path
    """
    checked = MethodOptions.build(options)

    def mark(function: Any) -> object:
        function.__rustray_method__ = checked
        return function

    return mark if function is None else mark(function)


class ClassFacts(NamedTuple):
    """What callers need to know about an actor class. `asynchronous` is True if some methods are coroutines."""

    name: str
    methods: Mapping[str, Method]
    asynchronous: bool


class ActorClassInheritanceException(TypeError):
    """A class inherits from an actor class."""


class ActorClass(Generic[T_co]):
    """A class whose instances run in their own processes on the cluster.

    ``Counter.remote(...)`` creates an actor. ``Counter.options(num_cpus=1).remote(...)`` also sets its options.
    Constants, static methods and class methods are available as attributes, such as ``Counter.LIMIT``.
    """

    _cls: type
    _options: ActorOptions

    def __init__(self, cls: type, options: ActorOptions) -> None:
        names = {name: getattr(cls, name) for name in ("__name__", "__qualname__", "__doc__", "__module__")}
        self.__dict__.update(names, __wrapped__=cls, _cls=cls, _options=options)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._cls, name, value)

    def __instancecheck__(self, instance: object) -> bool:
        return isinstance(instance, self._cls)

    def __call__(self, *args: object, **kwargs: object) -> Any:
        raise TypeError(
            f"{self.__name__} is an actor class. Create an actor with {self.__name__}.remote(...). For an ordinary "
            "class, define it without @rustray.remote, in a cell without %%remote."
        )

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the user's class, such as a constant or a static method."""
        cls = self.__dict__.get("_cls")
        # IPython looks for attributes such as _repr_html_, which need an instance.
        if cls is None or (name.startswith("_") and name.endswith("_")):
            raise AttributeError(name)
        return getattr(cls, name)

    def __dir__(self) -> list[str]:
        return [*super().__dir__(), *dir(self._cls)]

    def __mro_entries__(self, bases: tuple[object, ...]) -> tuple[type, ...]:
        raise ActorClassInheritanceException(
            f"A class cannot inherit from the actor class {self.__name__}. Inherit from the undecorated class, and "
            "decorate the new class with @rustray.remote."
        )

    def options(self, **changes: object) -> ActorClass:
        """Return the same class with other options.

        The options are listed at `rustray.remote`.

        Examples
        --------
        >>> Counter.options(name="counter", lifetime="detached").remote()
        """
        return ActorClass(self._cls, self._options.updated(changes))

    def remote(self, *args: Any, **kwargs: Any) -> ActorHandle:
        """Create an actor and return its handle at once. Calls wait until the actor is ready.

        Raises
        ------
        TypeError
            The arguments do not match the constructor.
        ActorAlreadyExistsError
            Another actor has this name. With ``get_if_exists=True``, its handle is returned.

        Examples
        --------
        >>> counter = Counter.remote(start=10)
        >>> rustray.get(counter.increment.remote())  # 11
        """
        return self._create(args, kwargs)

    def _create(
        self,
        args: tuple[object, ...],
        kwargs: dict[str, object],
        before_start: Callable[[], None] | None = None,
    ) -> ActorHandle:
        session = auto_init()
        session.check_open()
        self._check_arguments(args, kwargs)
        code = session.code.pack(self._cls, f"actor class {self.__name__}")
        prepare_for(session, self._cls)
        signature = self._cls.__init__  # type: ignore[misc]
        return create_actor(
            session,
            cls=self.facts(),
            code=code.packed,
            options=self._options,
            args=args,
            kwargs=kwargs,
            signature=signature,
            taken=code,
            before_start=before_start,
        )

    def _check_arguments(self, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        try:
            signature = lazy_signature(self._cls)
        except ValueError:
            return  # some compiled classes have no signature
        try:
            signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self.__name__}.remote(): {error}") from None

    def facts(self) -> ClassFacts:
        functions = [
            (name, function)
            for name, function in inspect.getmembers(self._cls, inspect.isroutine)
            if not isinstance(inspect.getattr_static(self._cls, name, None), _ActorClassMethod)
        ]
        methods = {
            name: Method.of(inspect.getattr_static(self._cls, name))
            for name, _function in functions
            if not name.startswith("__") or _is_callable_special(self._cls, name)
        }
        asynchronous = any(
            inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
            for _name, function in functions
        )
        return ClassFacts(self.__name__, methods, asynchronous)

    def __reduce__(self) -> tuple[object, ...]:
        return _load_actor_class, (self._cls, self._options.chosen())

    def __repr__(self) -> str:
        return f"ActorClass({', '.join((self.__name__, *self._options.changed()))})"


@stable_name("ActorClassMethod")
class _ActorClassMethod:
    """Gives a plain class the method `remote` or `options` of its `ActorClass`. Instances do not get it."""

    def __init__(self, name: str, options: dict[str, Any]) -> None:
        self.name = name
        self.options = options

    def __get__(self, instance: object, cls: type) -> Any:
        if instance is not None:
            raise AttributeError(f"{cls.__name__!r} object has no attribute {self.name!r}")
        return getattr(ActorClass(cls, ActorOptions(**self.options)), self.name)


def restore_class_name(cls: type) -> None:
    """In the process of an actor, let the name of its class mean the class itself, and not the `ActorClass`.

    `super(Net, self)` and pickle accept nothing else. `Net.remote()` and `Net.options()` continue to work.
    """
    name = cls.__name__
    bindings = Bindings(enters_modules=False)
    bindings.add(cls)
    variables = [variable for variable in bindings.variables if isinstance(variable.value, ActorClass)]
    module = sys.modules.get(cls.__module__)
    if module is not None:
        variables.append(Variable(vars(module), name, vars(module).get(name)))
    for variable in variables:
        wrapper = variable.value
        if variable.name == name and isinstance(wrapper, ActorClass) and wrapper._cls is cls:
            variable.write(cls)
            for method in "remote", "options":
                if not hasattr(cls, method):
                    setattr(cls, method, _ActorClassMethod(method, wrapper._options.chosen()))
    if cls.__module__ == "__main__" and cls.__qualname__ == name:
        setattr(module, name, cls)  # otherwise pickle would get the driver's variable


def _is_callable_special(cls: type, name: str) -> bool:
    """Return whether callers can use a special method of the user's class, such as `__call__`."""
    return getattr(cls, name) is not getattr(object, name, None) and name not in (
        "__init__",
        "__new__",
        "__del__",
        "__getattr__",
        "__getattribute__",
        "__init_subclass__",
        "__class_getitem__",
        "__subclasshook__",
    )


def create_actor(
    session: Session,
    cls: ClassFacts,
    code: serialization.Packed,
    options: ActorOptions,
    args: tuple[object, ...],
    kwargs: dict[str, object],
    *,
    signature: Callable[..., object] = any_arguments,
    taken: PackedSnapshot | None = None,
    environment: ClassEnvironment | None = None,
    process_context: Changes | None = None,
    before_start: Callable[[], None] | None = None,
) -> ActorHandle:
    """Create an actor from its pickled class: see `ActorClass.remote`.

    `ArgumentPacker.pack` describes `signature` and `taken`. By default, `environment` and `process_context` come from
    this process. `before_start` is called when the options and the arguments have proved valid.
    """
    actor = ids.make_object_id(session.client, session.link.next_number(), 0)
    env, env_key = environment or class_environment(
        session, options.runtime_env, is_internal=ids.is_internal_code(cls.name)
    )
    if session.project.before_submit is not None and not ids.is_internal_code(cls.name):
        session.project.before_submit()
    # A workspace gets the steps with each cell, so a failed step does not end it.
    # The host of a map gets them with the code of the map.
    if not ids.is_internal_code(cls.name) and cls.name != ids.RANK_CLASS and environment is None:
        code = with_setup(session, code)
    handle = describe_handle(cls, options)
    process_context = process_context or changed_process_context(session)
    spec: ActorSpec = {
        "name": cls.name,
        "registered": options.name or "",
        "variable": options._variable or "",
        "namespace": options.namespace or session.info["namespace"],
        "detached": options.lifetime == "detached",
        "get_if_exists": options.get_if_exists,
        "max_restarts": options.max_restarts,
        "concurrency": handle["limits"][""],
        "groups": dict(options.concurrency_groups),
        "asynchronous": cls.asynchronous,
        "resources": options.resource_request(),
        "runtime_env": env,
        "env_key": env_key,
        "import_key": import_key(process_context, env_key),
        "devices": changed_devices(process_context),
        "process_context": process_context,
        "project": session.project.packed,
        "code": code.pickle,
        "handle": handle,
        **placement_fields(session, options),  # type: ignore[typeddict-item]
    }
    if args or kwargs or (taken and taken.generators):
        arguments = session.tasks.arguments.pack(args, kwargs, signature, cls.name, taken)
    else:
        arguments = PackedArguments()
    captured = session.sharing.share(code.refs) if code.refs else ()
    session.objects.pin(captured)
    pins = (*arguments.pins, *captured)
    missing = [entry for _at, entry in arguments.deps if not entry.ready]
    failed = failed_argument(arguments.deps)
    if not missing and failed is None:
        spec["arguments"] = constructor_call(arguments)
    made = None
    session.objects.unread_errors.add_actor(actor, cls.name)
    try:
        if before_start is not None:
            before_start()
        if spec["registered"]:
            call = f"The actor {spec['registered']!r}"
            existing = look_up(
                session,
                lambda: session.requests.ask_head(CreateActor(0, actor, spec), call, changes=True).result(
                    FoundActor
                ),
                actor,
            )
            if existing is not None:
                return existing
        made = ActorHandle(session, session.actors.new_entry(actor, pins), handle)
    except KeyboardInterrupt:
        session.send(ActorUnreferenced(actor))  # the head may have created it, and nobody gets a handle
        raise
    finally:
        if made is None:
            session.objects.unread_errors.dismiss_actor(actor)
        session.objects.unpin(pins)  # the entry of a new actor keeps the arguments alive
    if not spec["registered"]:
        session.send(CreateActor(0, actor, spec))
    if failed is not None:
        session.send(ActorFailed(actor, failed))
    elif missing:
        _complete_later(session, actor, arguments, missing)
    return made


def look_up(session: Session, ask: Callable[[], FoundActor], new: bytes = b"") -> ActorHandle | None:
    """Return a handle of the actor that `ask` finds by name, or None if it is the `new` actor.

    If that actor is ending for lack of handles, ask again until its name is free.
    """
    session.objects.settle_drops()
    while (found := ask()).actor != new:
        needs_no_hold = found.handle.get("detached") or not session.backend.has_head
        handle = ActorHandle.of(session, *found, weak=needs_no_hold)
        handle.__dict__["_was_found"] = True
        if needs_no_hold or session.actors.is_held(handle._entry):
            return handle
    return None


def describe_handle(cls: ClassFacts, options: ActorOptions) -> HandleSpec:
    """Return what each handle of an actor knows. Raises OptionError if the options do not fit the class."""
    for name, method in cls.methods.items():
        _check_group(cls.name, name, method.group, options.concurrency_groups)
    threads = options.max_concurrency or (ASYNC_CONCURRENCY if cls.asynchronous else 1)
    concurrent = threads > 1 or cls.asynchronous
    if concurrent and options.allow_out_of_order_execution is False:
        raise OptionError(
            f"allow_out_of_order_execution=False is not allowed for the actor {cls.name}, because this actor "
            "runs several calls at once. Remove this option, or use max_concurrency=1 and no async methods."
        )
    concurrent = concurrent or bool(options.concurrency_groups)
    return {
        "name": cls.name,
        "methods": {name: cast(MethodSpec, method._asdict()) for name, method in cls.methods.items()},
        "retries": options.max_task_retries,
        "concurrent": concurrent,
        "out_of_order": concurrent or bool(options.allow_out_of_order_execution),
        "limits": {"": threads, **options.concurrency_groups},
        "max_pending": options.max_pending_calls,
        "detached": options.lifetime == "detached",
        "edition": options._edition,
    }


def _check_group(actor: str, method: str, group: str, groups: Collection[str]) -> None:
    if group and group not in groups:
        raise OptionError(
            f"Method {actor}.{method}() uses the concurrency group {group!r}, which the actor does not have. "
            f"Its groups: {', '.join(groups) or 'none'}. Add the group with "
            f"@rustray.remote(concurrency_groups={{{group!r}: 2}})."
        )


def constructor_call(arguments: PackedArguments) -> bytes:
    """Return the arguments as the actor's worker reads them. Nodes and heads only pass these bytes on."""
    return pickle.dumps(
        with_dependencies(Call(0, "__init__", arguments.args, context=arguments.context), arguments.deps)
    )


def _complete_later(session: Session, actor: bytes, arguments: PackedArguments, missing: list[Entry]) -> None:
    left = len(missing)

    def on_ready() -> None:
        nonlocal left
        with session.objects.lock:
            left -= 1
            if left:
                return
            if (failed := failed_argument(arguments.deps)) is not None:
                session.send(ActorFailed(actor, failed))
            else:
                session.send(ActorArguments(actor, constructor_call(arguments)))

    for entry in missing:
        session.objects.when_settled(entry, on_ready)


class ActorMethod:
    """A method of an actor. ``handle.add.remote(1)`` calls it."""

    __slots__ = ("_handle", "_method", "_name", "_template")

    def __init__(self, handle: ActorHandle, name: str, method: Method) -> None:
        self._handle = handle
        self._name = name
        self._method = method
        # Each `handle.method` creates this object, and positional arguments are faster.
        self._template = TaskTemplate(
            f"{name}@{method.group}" if method.group else name,
            1 if method.num_returns == 1 else returns_of(method.num_returns, method.ahead),
            handle._handle["retries"] if method.retries is None else method.retries,
            bool(method.retry_exceptions) and method.retried_exceptions(),
            method.timeout,
        )

    def remote(self, *args: object, **kwargs: object) -> Any:
        """Call the method and return at once.

        The actor runs the calls from one process in order, unless it has async methods or `max_concurrency` above 1.

        Returns
        -------
        ObjectRef
            An `ObjectRef` for `rustray.get`. The option `num_returns` changes this to a list of refs or a generator.

        Raises
        ------
        TypeError
            The arguments do not match the method.
        PendingCallsLimitExceeded
            `max_pending_calls` calls from this process have no result yet.
        SerializationError
            An argument cannot be pickled.
        """
        method = self._method
        if kwargs or not method.least <= len(args) <= method.most:
            self._check_arguments(args, kwargs)
        handle = self._handle
        session = handle._session
        if session.ended is not None:
            session.check_open()
        if handle._max_pending > 0:
            handle._check_pending(self._name)
        return session.tasks.submit(handle._channel, self._template, args, kwargs)

    def _check_arguments(self, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        try:
            self._method.check(args, kwargs)
        except TypeError as error:
            if self._handle._has_new_methods():
                return getattr(self._handle, self._name)._check_arguments(args, kwargs)  # type: ignore[no-any-return]
            raise OptionError(f"{self._handle._handle['name']}.{self._name}.remote(): {error}") from None

    def options(self, **changes: object) -> ActorMethod:
        """Return the method with other options. The options are listed at `rustray.method`.

        Examples
        --------
        >>> first, second = reader.read.options(num_returns=2).remote("data.txt")
        """
        method = self._method.changed(MethodOptions.build(changes))
        handle = self._handle._handle
        _check_group(handle["name"], self._name, method.group, [group for group in handle["limits"] if group])
        changed = ActorMethod(self._handle, self._name, method)
        if changes.get("name"):
            changed._template.method = f"{self._name}@{method.group}@{changes['name']}"
        return changed

    if not TYPE_CHECKING:  # so type checkers also report the call

        def __call__(self, *args: object, **kwargs: object) -> Never:
            raise TypeError(
                f"Call a method of an actor with .remote(), such as handle.{self._name}.remote(...)."
            )

    def __repr__(self) -> str:
        return f"ActorMethod({self._handle._handle['name']}.{self._name})"


class ActorHandle(Generic[T_co]):
    """A handle of an actor. ``handle.method.remote(...)`` calls a method.

    Handles can be passed to tasks and other actors. The actor ends when no handle is left, unless it is detached. A
    `weak` handle, which `get_actor` returns, does not keep the actor alive.
    """

    _session: Session
    _weak: bool
    _was_used = False  # whether a method was called through this handle, or it was sent elsewhere
    _was_found = False  # whether `get_if_exists` has found a running actor
    _handle: HandleSpec
    _max_pending: int
    _entry: Entry
    _channel: ActorTarget

    def __init__(self, session: Session, entry: Entry, handle: HandleSpec, weak: bool = False) -> None:
        self.__dict__.update(_session=session, _weak=weak, _handle=handle, _max_pending=handle["max_pending"])
        with session.objects.lock:
            session.objects.pin((entry,))
            self.__dict__["_entry"] = entry
            self.__dict__["_channel"] = session.actors.channel(entry, handle)

    @classmethod
    def of(cls, session: Session, actor: bytes, handle: HandleSpec, weak: bool = False) -> ActorHandle:
        with session.objects.lock:
            return cls(session, session.actors.entry_of(actor, weak), handle, weak)

    def __del__(self) -> None:
        # Called in any thread at any moment, so it must not take a lock. `append` is atomic.
        try:
            self._session.objects.dropped.append(self._entry)
        except AttributeError:
            pass  # __init__ did not finish

    @property
    def _actor_id(self) -> ids.ActorID:
        return ids.ActorID(self._entry.id)

    def _check_pending(self, name: str) -> None:
        unanswered = self._channel.unanswered
        if unanswered >= self._max_pending:
            raise PendingCallsLimitExceeded(
                f"{self._handle['name']}.{name}() was not called, because {unanswered} calls of this actor have no "
                f"result yet and max_pending_calls is {self._max_pending}. Wait for some of them, or raise the limit."
            )

    def __getattr__(self, name: str) -> ActorMethod:
        handle = self.__dict__.get("_handle")
        if handle is None:
            raise AttributeError(name)
        method = self._channel.methods.get(name) or OF_EVERY_ACTOR.get(name)
        if method is None:
            if name.startswith("__"):
                raise AttributeError(name)
            # IPython looks for attributes such as _repr_html_.
            if not name.endswith("_") and self._has_new_methods():
                return self.__getattr__(name)
            method_names = ", ".join(dir(self))
            raise AttributeError(
                f"Actor {handle['name']} has no method {name!r}. Its methods: {method_names or 'none'}. "
                "To read an attribute, add a method that returns it."
            )
        self.__dict__["_was_used"] = True
        return ActorMethod(self, name, method)

    def _has_new_methods(self) -> bool:
        """Ask the head for the methods of an actor whose cell another process may have edited."""
        before = self._channel.methods
        can_be_edited = self._handle.get("edition") and self._session.backend.can_inspect
        if can_be_edited and (handle := self._session.requests.query(DescribeActor(self._entry.id))):
            self._channel.methods = methods_of(handle)
        return self._channel.methods != before

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(
            f"Cannot assign {name!r}, because this is only a handle of the actor {self._handle['name']}. "
            "To change an attribute, write a method that sets it, and call that method with .remote()."
        )

    def __dir__(self) -> list[str]:
        return [name for name in self._channel.methods if not name.startswith("_")]

    def __reduce__(self) -> tuple[object, ...]:
        self.__dict__["_was_used"] = True
        if not self._weak:
            serialization.note_ref(self)
        return _load_handle, (self._entry.id, self._handle, self._weak)

    def __hash__(self) -> int:
        return hash(self._entry.id)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ActorHandle) and self._entry.id == other._entry.id

    def __repr__(self) -> str:
        return f"Actor({self._handle['name']}, {self._actor_id})"


ActorProxy: TypeAlias = ActorHandle[T_co] | type[T_co]
"""The annotation for a handle whose calls are type-checked. The methods that are called need ``@rustray.method``."""


def _load_handle(actor: bytes, handle: HandleSpec, weak: bool) -> ActorHandle:
    return ActorHandle.of(current(), actor, handle, weak)


@stable_name("actor_class")
def _load_actor_class(cls: type, options: dict[str, Any]) -> ActorClass | type:
    # An instance in an argument brings new copies of the methods, which must not undo `restore_class_name`.
    remote = vars(cls).get("remote")
    if copies.is_actor() and isinstance(remote, _ActorClassMethod) and remote.options == options:
        return cls
    return ActorClass(cls, ActorOptions(**options))
