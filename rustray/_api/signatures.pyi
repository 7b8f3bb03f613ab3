"""What type checkers and editors know about `rustray.remote` and `rustray.method`.

A call accepts an ``ObjectRef[T]`` for a parameter of type T. Python's types cannot express this for a whole signature:
a ParamSpec keeps names and defaults, but cannot change types. So `Submitter.remote` has one overload for each number of
leading arguments that may be refs. docs/tasks-and-actors.md lists the limits.
"""

# mypy: disable-error-code="overload-overlap, override"

from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from typing import (
    Any,
    Concatenate,
    Generic,
    Literal,
    Never,
    ParamSpec,
    Protocol,
    Self,
    TypeAlias,
    TypedDict,
    TypeVar,
    Unpack,
    overload,
)

from rustray._api.actors import ActorClass, ActorHandle
from rustray._api.functions import RemoteFunction
from rustray._base.model.options import NumReturns
from rustray._base.model.strategies import Strategy
from rustray._client.objects import ObjectRef
from rustray._client.streams import ObjectRefGenerator
from rustray._fingerprints.files.dependencies import DependsOn

P = ParamSpec("P")
Q = ParamSpec("Q")
R = TypeVar("R")
Cls = TypeVar("Cls", bound=type)
Target = TypeVar("Target", covariant=True)
Out = TypeVar("Out", covariant=True)
"""The type that ``.remote(...)`` returns."""
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")
E = TypeVar("E")
F = TypeVar("F")
G = TypeVar("G")
H = TypeVar("H")

Arg: TypeAlias = R | ObjectRef[R]
Several: TypeAlias = Literal[2, 3, 4, 5, 6, 7, 8]
"""Values of `num_returns` that certainly give a list. A plain int may be 1, which gives a single ref."""
Refs: TypeAlias = list[ObjectRef[Any]]

class _CommonKeywords(TypedDict, total=False):
    name: str | None
    enable_task_events: bool | None
    _labels: Mapping[str, str] | None

class _PlacementKeywords(_CommonKeywords, total=False):
    num_cpus: float | None
    num_gpus: float | None
    resources: Mapping[str, float] | None
    memory: float | str | None
    object_store_memory: float | str | None
    accelerator_type: str | None
    runtime_env: Mapping[str, object] | None
    scheduling_strategy: Strategy | str
    label_selector: Mapping[str, str] | None
    fallback_strategy: Sequence[Mapping[str, object]] | None
    priority: int | None
    placement_group: object
    placement_group_bundle_index: int
    placement_group_capture_child_tasks: bool | None

class _UntimedKeywords(_CommonKeywords, total=False):
    retry_exceptions: bool | Sequence[type[BaseException]] | None
    _generator_backpressure_num_objects: int | None

class _CallKeywords(_UntimedKeywords, total=False):
    timeout: float | None

class MapKeywords(_PlacementKeywords, _UntimedKeywords, total=False):
    """The fields of `TaskOptions` that are not parameters of `rustray.map`."""

    max_retries: int | None
    max_calls: int | None
    preemptible: bool | None
    replicas: int | None

class AllMapKeywords(MapKeywords, total=False):
    """The keywords of `rustray.map`, for its overloads."""

    timeout: float | None
    cache: bool
    max_concurrency: int | None
    max_rate: float | None
    retry_delay: float
    batch_size: int | None
    resume: bool | Literal["force"]
    depends_on: DependsOn | None
    ignore: Collection[str] | None
    errors: Literal["raise", "keep"]
    block: bool
    seed: int | None
    progress: bool

class TaskKeywords(MapKeywords, _CallKeywords, total=False):
    """The fields of `TaskOptions` as users write them, without `num_returns` and `cache`."""

    max_concurrency: int | None

class ActorKeywords(_PlacementKeywords, total=False):
    """The fields of `ActorOptions` as users write them."""

    max_restarts: int | None
    max_task_retries: int | None
    max_concurrency: int | None
    max_pending_calls: int | None
    namespace: str | None
    lifetime: str | None
    get_if_exists: bool | None
    concurrency_groups: Mapping[str, int] | None
    allow_out_of_order_execution: bool | None

class MethodKeywords(_CallKeywords, total=False):
    """The fields of `MethodOptions` as users write them, without `num_returns`."""

    concurrency_group: str | None
    max_task_retries: int | None

class RemoteKeywords(TaskKeywords, ActorKeywords):
    """The options of ``@rustray.remote(...)``, which does not know yet what it decorates."""

class _Signature(Generic[Target]):
    """The type of `self` in the overloads. With `Submitter` itself, mypy does not find the parameters."""

class Submitter(_Signature[Target], Generic[Target, Out]):
    """Has the method `remote` for a function or class of the given type."""

    @overload
    def remote(self: _Signature[Callable[Q, object]], *args: Q.args, **kwargs: Q.kwargs) -> Out:
        """Start the call on the cluster and return at once. An argument that is a ref is replaced by its value."""

    @overload
    def remote(
        self: _Signature[Callable[Concatenate[A, Q], object]], a: Arg[A], /, *args: Q.args, **kwargs: Q.kwargs
    ) -> Out: ...
    @overload
    def remote(
        self: _Signature[Callable[Concatenate[A, B, Q], object]],
        a: Arg[A],
        b: Arg[B],
        /,
        *args: Q.args,
        **kwargs: Q.kwargs,
    ) -> Out: ...
    @overload
    def remote(
        self: _Signature[Callable[Concatenate[A, B, C, Q], object]],
        a: Arg[A],
        b: Arg[B],
        c: Arg[C],
        /,
        *args: Q.args,
        **kwargs: Q.kwargs,
    ) -> Out: ...
    @overload
    def remote(
        self: _Signature[Callable[Concatenate[A, B, C, D, Q], object]],
        a: Arg[A],
        b: Arg[B],
        c: Arg[C],
        d: Arg[D],
        /,
        *args: Q.args,
        **kwargs: Q.kwargs,
    ) -> Out: ...
    @overload
    def remote(
        self: _Signature[Callable[Concatenate[A, B, C, D, E, Q], object]],
        a: Arg[A],
        b: Arg[B],
        c: Arg[C],
        d: Arg[D],
        e: Arg[E],
        /,
        *args: Q.args,
        **kwargs: Q.kwargs,
    ) -> Out: ...
    @overload
    def remote(
        self: _Signature[Callable[Concatenate[A, B, C, D, E, F, Q], object]],
        a: Arg[A],
        b: Arg[B],
        c: Arg[C],
        d: Arg[D],
        e: Arg[E],
        f: Arg[F],
        /,
        *args: Q.args,
        **kwargs: Q.kwargs,
    ) -> Out: ...
    @overload
    def remote(
        self: _Signature[Callable[Concatenate[A, B, C, D, E, F, G, Q], object]],
        a: Arg[A],
        b: Arg[B],
        c: Arg[C],
        d: Arg[D],
        e: Arg[E],
        f: Arg[F],
        g: Arg[G],
        /,
        *args: Q.args,
        **kwargs: Q.kwargs,
    ) -> Out: ...
    @overload
    def remote(  # for functions with *args, or with many parameters
        self: _Signature[Callable[Concatenate[A, B, C, D, E, F, G, H, Q], object]],
        *args: Arg[A | B | C | D | E | F | G | H],
        **kwargs: object,
    ) -> Out: ...

class Function(Submitter[Callable[P, object], Out], RemoteFunction):
    """A `RemoteFunction` with its types."""

    def __call__(self, use_dot_remote: Never, /) -> Any: ...
    @overload
    def options(self, **changes: Unpack[TaskKeywords]) -> Self: ...
    @overload
    def options(self, *, num_returns: Several, **changes: Unpack[TaskKeywords]) -> Function[P, Refs]: ...
    @overload
    def options(self, *, num_returns: NumReturns, **changes: Unpack[TaskKeywords]) -> Function[P, Any]: ...

class Class(Submitter[Target, ActorHandle | Any], ActorClass):
    """An `ActorClass` with its types. Without `Any`, an assignment would narrow an `ActorProxy` to a plain handle."""

    def __call__(self, use_dot_remote: Never, /) -> Any: ...
    def options(self, **changes: Unpack[ActorKeywords]) -> Self: ...

class Method(Submitter[Callable[P, object], Out], Generic[P, R, Out]):
    """A method with ``@rustray.method``. The actor itself calls it directly, and others use `remote`."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def options(self, **changes: Unpack[MethodKeywords]) -> Self: ...
    @overload
    def options(self, *, num_returns: Several, **changes: Unpack[MethodKeywords]) -> Method[P, R, Refs]: ...
    @overload
    def options(self, *, num_returns: NumReturns, **changes: Unpack[MethodKeywords]) -> Method[P, R, Any]: ...

class Decorator(Protocol):
    """The result of ``rustray.remote(**options)``.

    Without the overload with `Never`, a function that returns Any would count as a generator.
    """

    @overload
    def __call__(self, cls: Cls, /) -> Class[Cls]: ...
    @overload
    def __call__(self, function: Callable[P, Never], /) -> Function[P, ObjectRef[Any]]: ...
    @overload
    def __call__(
        self, function: Callable[P, Iterator[R] | AsyncIterator[R]], /
    ) -> Function[P, ObjectRefGenerator[R]]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> Function[P, ObjectRef[R]]: ...

class FixedDecorator(Protocol[Out]):
    """The result of ``rustray.remote(num_returns=...)``."""

    def __call__(self, function: Callable[P, object], /) -> Function[P, Out]: ...

class MethodDecorator(Protocol):
    """The result of ``rustray.method(**options)``."""

    @overload
    def __call__(
        self, function: Callable[Concatenate[Any, P], Never], /
    ) -> Method[P, Any, ObjectRef[Any]]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]], /
    ) -> Method[P, Coroutine[Any, Any, R], ObjectRef[R]]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[Any, P], Iterator[R] | AsyncIterator[R]], /
    ) -> Method[P, Any, ObjectRefGenerator[R]]: ...
    @overload
    def __call__(self, function: Callable[Concatenate[Any, P], R], /) -> Method[P, R, ObjectRef[R]]: ...

class FixedMethodDecorator(Protocol[Out]):
    """The result of ``rustray.method(num_returns=...)``."""

    def __call__(self, function: Callable[Concatenate[Any, P], R], /) -> Method[P, R, Out]: ...

class DashboardModule(Protocol):
    """`rustray.dashboard`. Type checkers do not know that a module can be callable."""

    PANELS: Mapping[str, object]

    def __call__(self, *panels: str) -> Any: ...
    def show(self, *panels: str) -> Any: ...
