"""The line about what a run has used."""

from rustray._base.model.runs import MAP_WORDS, RunUsage, RunWords
from rustray._base.text import byte_size, counted, short_duration

USAGE_AFTER_S = 60.0
"""A shorter run shows no usage, because its start dominates the numbers."""
NOTABLE_S = 1.0
_UNITS = (("hours", 3600), ("minutes", 60), ("seconds", 1))


def usage_lines(usage: RunUsage | None, seconds: float, words: RunWords = MAP_WORDS) -> list[str]:
    """Return the line with `usage_text` and `element_times` for a run of this duration. A short run has none."""
    if usage is None or seconds < USAGE_AFTER_S:
        return []
    line = "; ".join(filter(None, [usage_text(usage), *element_times(usage, words)]))
    return [line] if line else []


def element_times(usage: RunUsage, words: RunWords) -> list[str]:
    """Return a line such as "time of an element: usually 52 min, at most 2 h (run_013.csv)", unless all were quick."""
    if usage.longest_s < NOTABLE_S:
        return []
    source = f" ({usage.longest_input})" if usage.longest_input else ""
    usual, longest = short_duration(usage.usual_s), short_duration(usage.longest_s)
    return [f"time of an {words.element}: usually {usual}, at most {longest}{source}"]


def work_text(usage: RunUsage | None) -> str:
    """Return a text such as "for 47 s of work on 8 workers", or "".

    It gives no speed-up, because an iteration may be slower beside others than in the plain loop.
    """
    if usage is None or not usage.workers:
        return ""
    return f"for {short_duration(usage.work_s)} of work on {counted(usage.workers, 'worker')}"


def usage_text(usage: RunUsage) -> str:
    """Return a line such as "41 CPU hours, 96 % busy, at most 3.1 GiB (run_077.csv)", or "" if nothing was measured."""
    if not (usage.cpu_seconds or usage.peak_memory):
        return ""
    parts = [_cpu_time(usage.cpu_seconds)]
    if usage.busy is not None:
        parts.append(f"{100 * usage.busy:,.0f} % busy")
    if usage.peak_memory:
        source = f" ({usage.peak_input})" if usage.peak_input else ""
        parts.append(f"at most {byte_size(usage.peak_memory)}{source}")
    if usage.killed:
        parts.append(f"without {counted(usage.killed, 'killed worker')}")
    return ", ".join(parts)


def _cpu_time(seconds: float) -> str:
    """Sites bill CPU hours, so larger units would not help."""
    unit, size = next((entry for entry in _UNITS if seconds >= entry[1]), _UNITS[-1])
    amount = seconds / size
    if amount < 9.95:
        return f"{amount:.1f} CPU {unit}"
    return f"{amount:,.0f} CPU {unit}"
