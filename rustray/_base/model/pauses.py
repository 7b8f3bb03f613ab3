"""The rules by which periodic work slows down."""


def growing_pause(quiet_s: float, *, shortest_s: float, longest_s: float) -> float:
    """Return the seconds until the next check of something that has not changed for `quiet_s` seconds.

    The pause is shorter than the quiet time. So a timer from the last change is late by less than its length.
    """
    return min(longest_s, max(shortest_s, 0.75 * quiet_s))


def display_pause(age_s: float, *, shortest_s: float, longest_s: float) -> float:
    """Return the seconds between two updates of a display whose work has run for `age_s` seconds.

    Each update restarts the timer of Auto Save in VS Code. So at a fixed high rate, no edit is saved while work runs.
    """
    return min(longest_s, max(shortest_s, age_s / 20))
