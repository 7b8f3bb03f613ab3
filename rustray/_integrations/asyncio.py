"""asyncio: a task does not find the closed event loop of an earlier task. This file does not import asyncio."""

from rustray._base.system.modules import imported


def forget_closed_loop() -> None:
    """Forget a closed event loop. After `asyncio.run`, `asyncio.get_event_loop` would fail otherwise."""
    events = imported("asyncio.events")
    # Python plans to remove policies in version 3.16.
    policy = getattr(events, "_event_loop_policy", None)
    if policy is None:
        return
    state = getattr(policy, "_local", None)
    loop = getattr(state, "_loop", None)
    if getattr(state, "_set_called", False) if loop is None else loop.is_closed():
        vars(events)["_event_loop_policy"] = None  # `set_event_loop_policy` warns
