"""`ActorGroup`: several actors of one class, as in `ray.util.actor_group`."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import Any, NamedTuple

from rustray.api.actors import ActorHandle
from rustray.api.core import get, kill, remote, wait
from rustray.errors import OptionError


class Member(NamedTuple):
    """One actor of a group, and the result of its method `get_actor_metadata`, or None."""

    actor: ActorHandle
    metadata: Any


class ActorGroup:
    """Several actors of the same class. ``group.method.remote(x)`` calls all of them and returns a list of refs.

    Parameters
    ----------
    actor_cls: the class, without the decorator.
    num_actors: the number of actors.
    num_cpus_per_actor, num_gpus_per_actor, resources_per_actor: the resources of each actor.
    init_args, init_kwargs: the arguments of each constructor.

    Example
    -------
    group = ActorGroup(Counter, num_actors=4, init_args=[10])
    rustray.get(group.increment.remote())
    """

    def __init__(
        self,
        actor_cls: type,
        num_actors: int = 1,
        num_cpus_per_actor: float = 1,
        num_gpus_per_actor: float = 0,
        resources_per_actor: Mapping[str, float] | None = None,
        init_args: Sequence[Any] | None = None,
        init_kwargs: Mapping[str, Any] | None = None,
    ) -> None:
        if num_actors <= 0:
            raise OptionError(f"num_actors={num_actors!r} is not allowed. Use a number >= 1.")
        options: dict[str, Any] = {
            "num_cpus": num_cpus_per_actor,
            "num_gpus": num_gpus_per_actor,
            "resources": resources_per_actor,
        }
        self._cls = remote(**options)(actor_cls)
        self._args = tuple(init_args or ())
        self._kwargs = dict(init_kwargs or {})
        self.num_actors = num_actors
        self.actors: list[Member] = []
        self.start()

    def start(self) -> None:
        """Start the actors again after `shutdown`."""
        if self.actors:
            raise RuntimeError("The actors of this group are running. Call shutdown() first.")
        self.add_actors(self.num_actors)

    def shutdown(self, patience_s: float = 5) -> None:
        """End all actors. Kill the actors that have not finished their calls after `patience_s` seconds."""
        actors, self.actors = [member.actor for member in self.actors], []
        if patience_s > 0 and actors:
            ends = [actor.__ray_terminate__.remote() for actor in actors]
            if not wait(ends, num_returns=len(ends), timeout=patience_s)[1]:
                return
        for actor in actors:
            kill(actor)

    def add_actors(self, num_actors: int) -> None:
        """Add `num_actors` actors to the group."""
        actors = [self._cls.remote(*self._args, **self._kwargs) for _ in range(num_actors)]
        has_metadata = "get_actor_metadata" in dir(self._cls)
        metadata = (
            get([actor.get_actor_metadata.remote() for actor in actors])
            if has_metadata
            else [None] * num_actors
        )
        self.actors += map(Member, actors, metadata)

    def remove_actors(self, actor_indexes: Container[int]) -> None:
        """Remove the actors at these positions from the group."""
        self.actors = [member for index, member in enumerate(self.actors) if index not in actor_indexes]

    @property
    def actor_metadata(self) -> list[Any]:
        """The metadata of each actor."""
        return [member.metadata for member in self.actors]

    def __len__(self) -> int:
        return len(self.actors)

    def __getitem__(self, index: int) -> Member:
        return self.actors[index]

    def __getattr__(self, name: str) -> GroupMethod:
        if name.startswith("__"):
            raise AttributeError(name)
        if not self.actors:
            raise RuntimeError("This group has no actors, because it was shut down. Call start() first.")
        return GroupMethod([member.actor for member in self.actors], name)


class GroupMethod:
    """A method of all actors of a group."""

    def __init__(self, actors: Sequence[ActorHandle], name: str) -> None:
        self._actors = actors
        self._name = name

    def remote(self, *args: Any, **kwargs: Any) -> list[Any]:
        """Call the method of each actor, and return the refs."""
        return [getattr(actor, self._name).remote(*args, **kwargs) for actor in self._actors]

    def __call__(self, *_args: Any, **_kwargs: Any) -> Any:
        raise TypeError(f"Call a method of a group with .remote(), such as group.{self._name}.remote(...).")
