"""The one rule by which periodic work slows down while nothing changes."""


def growing_pause(quiet_s: float, *, shortest_s: float, longest_s: float) -> float:
    """Return the seconds until the next check of something that has not changed for `quiet_s` seconds.

    The pause is shorter than the quiet time. So a timer from the last change is late by less than its length.
    """
    return min(longest_s, max(shortest_s, 0.75 * quiet_s))
