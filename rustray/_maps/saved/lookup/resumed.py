"""The note that says which saved values a map with `resume` uses."""

from dataclasses import dataclass, field

from rustray._base.text import clock, counted
from rustray._fingerprints.values.comparison import listed


@dataclass
class ResumedValues:
    """Counts the values that a map has taken from earlier attempts.

    Attributes
    ----------
    starts
        The times at which these attempts have started.
    overridden
        The objections in spite of which "force" has kept values.
    """

    count: int = 0
    from_earlier_code: int = 0
    starts: set[float] = field(default_factory=set)
    overridden: dict[str, None] = field(default_factory=dict)

    def add(self, started: float, *, is_earlier_code: bool = False) -> None:
        self.count += 1
        self.starts.add(started)
        if is_earlier_code:
            self.from_earlier_code += 1

    def clear(self) -> None:
        self.count = 0
        self.from_earlier_code = 0
        self.starts.clear()
        self.overridden.clear()

    def note(self, *, has_script_died: bool, is_cell: bool, is_execution: bool) -> str:
        """Return the note. A cell always has a card, whose first line has the counts already."""
        source = f"the run of {clock(min(self.starts))}"
        if len(self.starts) > 1:
            source = f"{len(self.starts):,} runs since {clock(min(self.starts))}"
        if is_execution:  # the card of a nest shows equal notes once
            source = "an earlier run of this cell"
        if has_script_died:
            source += ", because that run of the script did not end normally"
        if is_cell:
            note = f"Resumed from {source}."
            if self.from_earlier_code:
                note += " The code has changed since."
        else:
            note = f"Resumed {counted(self.count, 'value')} from {source}."
            if self.from_earlier_code:
                note += f" An earlier version of the code computed {self.from_earlier_code:,} of them."
        if self.overridden:
            note += f' "force" has kept values although {listed(list(self.overridden))}.'
        return note
