"""The one card of a cell with several calls: a line for each earlier call, and then the card of the latest."""

from __future__ import annotations

import uuid
from html import escape

from rustray._base.text.hidden_names import with_user_names
from rustray._maps import progress
from rustray._maps.driver.card import MapCard
from rustray._maps.loops.kind import loop_of
from rustray._maps.state import MapState


class CellCards:
    """Creates the cards for one execution of a cell."""

    def __init__(self) -> None:
        self._latest: CallCard | None = None

    def new(self, state: MapState) -> MapCard:
        id = uuid.uuid4().hex
        if not loop_of(state).function:
            return MapCard(state, id)
        self._latest = CallCard(state, id, self._latest)
        return self._latest


class CallCard(MapCard):
    """The card of one call. It replaces the display of the `previous` call, which has ended."""

    def __init__(self, state: MapState, id: str, previous: CallCard | None) -> None:
        super().__init__(state, id)
        self._label = f"{state.layout.name} ({loop_of(state).function})"
        self._text_above: list[str] = []
        self._html_above = ""
        self._is_replaced = False
        self._previous = previous

    def _summary(self) -> tuple[list[str], str]:
        notes = progress.sentences(self.state)
        text = [f"{self._label}: {self._line()}", *(f"  {note}" for note in notes)]
        html = [self._title(), *(f"<small>{escape(note)}</small>" for note in notes)]
        return [*self._text_above, *text], self._html_above + "".join(f"<div>{line}</div>" for line in html)

    def display(self) -> None:
        previous, self._previous = self._previous, None  # it keeps its run alive
        # After a slow upload, the card must replace the bar of that upload instead.
        if previous is not None and not self.has_place:
            self.display_id = previous.display_id
            self._text_above, self._html_above = previous._summary()
            self.has_place = previous._is_replaced = True
        super().display()

    def _send(self) -> None:
        if not self._is_replaced:
            super()._send()

    def __repr__(self) -> str:
        return with_user_names("\n".join([*self._text_above, super().__repr__()]))

    def _repr_html_(self) -> str:
        return with_user_names(self._html_above + super()._repr_html_())
