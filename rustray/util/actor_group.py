"""Ray has deprecated `ActorGroup`, and RustRay does not have it."""

raise ImportError(
    "RustRay does not have ActorGroup, which Ray has deprecated. Use a list of actors, as in "
    "[actor.method.remote() for actor in actors], or rustray.util.ActorPool."
)
