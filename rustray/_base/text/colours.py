"""The colours of progress bars, cards and the dashboard."""

# People with colour blindness can distinguish these colours, on light and on dark pages. The colours follow Okabe and
# Ito, "Color Universal Design", 2008. A colour means the same in every panel. A name, a number or a mark always shows
# the same information as the colour.

BLUE = "#2b83c6"
SKY = "#6fb9e8"
GREEN = "#14976f"
ORANGE = "#e09a14"
VERMILION = "#d55e2e"
PURPLE = "#b779a6"
GREY = "#8f959b"
OLIVE = "#a3a13c"
BROWN = "#9a7454"

DONE = GREEN
RUNNING = BLUE
WAITING = GREY
FAILED = VERMILION
SUSPENDED = PURPLE
CANCELLED = BROWN

OF_RUNS = {
    "waiting": WAITING,
    "running": RUNNING,
    "alive": RUNNING,
    "done": DONE,
    "failed": FAILED,
    "lost": FAILED,
    "stopped": CANCELLED,
    "ended": WAITING,
}
"""The colour of each state of a run, on its card and in all lists."""

LEVELS = ("#eab93a", "#62b77c", "#3390a0", "#5a5597")
"""The colours of the queues, from the most to the least urgent."""

FUNCTIONS = (BLUE, ORANGE, GREEN, PURPLE, SKY, OLIVE, "#6c6fb5")
"""The colours of functions and nodes. They do not include the colours of failed and cancelled tasks."""

SCALE = (
    "#6a4fb3",
    "#5465c0",
    "#3a7cc0",
    "#2892b0",
    "#1fa596",
    "#3bb475",
    "#6fbd52",
    "#a6bf36",
    "#d4b722",
    "#f0a81c",
)
"""From low to high numbers. It gets lighter, and both ends are visible on light and on dark pages."""

TRACK = "#8f959b4d"
"""The colour of the empty part of a bar."""
DASHED = f"repeating-linear-gradient(90deg, {GREY} 0 4px, transparent 4px 7px) center / 100% 2px no-repeat"
"""The CSS background that stands for a dashed line in a legend."""


class Colours(dict[str, str]):
    """The colour of each name. New names get the colours in turn."""

    def __missing__(self, name: str) -> str:
        colour = self[name] = FUNCTIONS[len(self) % len(FUNCTIONS)]
        return colour


def of_share(share: float) -> str:
    """Return the colour of `SCALE` for a number from 0 to 1."""
    return SCALE[round(share * (len(SCALE) - 1))]


def pale(colour: str) -> str:
    """Return the colour for something that has ended. It is translucent, so it suits both themes."""
    return f"{colour}59"
