"""The REST API for the runs of a cluster, for saved runs, and for the cards of a reopened notebook."""

from __future__ import annotations

import asyncio
import json
from http import HTTPStatus

from jupyter_server.auth.decorator import authorized
from tornado import web

from rustray._base.model.runs import Run, latest_state
from rustray._base.text import colours
from rustray._base.wire.messages.queries import ListRuns, StopRun
from rustray._runtime.console.bars import laid_out
from rustray._storage.durable.runs import RunStore, read_all
from rustray._ui.dashboard.runs import GONE, RunView, read_run, short_line, state_text, summary
from rustray_jupyter.clusters import ClusterManager
from rustray_jupyter.handlers import ClusterAPIHandler

WITHOUT_KERNEL = "If the kernel has restarted before this run ended, %rustray attach gets the results."
MAX_SAVED = 50
"""The sidebar lists this many saved runs."""


def _row(run: Run) -> dict[str, object]:
    return run._asdict() | {
        "is_active": run.is_active,
        "state_text": state_text(run),
        "summary": summary(run),
        "line": short_line(run),
        "colour": colours.OF_RUNS[run.state],
    }


class RunsHandler(ClusterAPIHandler):
    @web.authenticated
    @authorized
    async def get(self, name: str) -> None:
        runs = await self.clusters.ask(name, lambda query: query(ListRuns()))
        runs = await asyncio.to_thread(_with_saved_state, runs)
        self.finish(json.dumps([_row(run) for run in runs]))


class RunHandler(ClusterAPIHandler):
    @web.authenticated
    @authorized
    async def get(self, id: str, name: str = "") -> None:
        """Return the row of a run, with "title_html" and "body_html"."""
        view = await _find_run(self.clusters, id, name)
        if view is None:
            self.set_status(HTTPStatus.NOT_FOUND)
            self.finish({"message": GONE, "reason": "NoSuchRun"})
            return
        self.finish(_row(view.run) | {"title_html": view.title_html(), "body_html": view.body_html()})

    @web.authenticated
    @authorized
    async def delete(self, id: str, name: str = "") -> None:
        await self.clusters.ask(name, lambda query: query(StopRun(id)))
        self.set_status(HTTPStatus.NO_CONTENT)
        self.finish()


class CardHandler(ClusterAPIHandler):
    """Return the present output of a card as {"data", "has_ended"}. "data" is null if its run is unknown."""

    @web.authenticated
    @authorized
    async def get(self, id: str) -> None:
        view = await _find_run(self.clusters, id)
        if view is None:
            self.finish({"data": None, "has_ended": False})
            return
        has_ended = not view.run.is_active
        lines = [view.title_html()]
        if has_ended:
            # The cell still has what it has printed so far, and a link leads to the rest.
            lines.append(view.body_html(with_output=False))
        if view.run.state != "lost" and not view.next_step:
            lines.append(f"<small>{WITHOUT_KERNEL}</small>")
        html = laid_out(*lines)
        self.finish({"data": {"text/plain": repr(view), "text/html": html}, "has_ended": has_ended})


class SavedRunsHandler(ClusterAPIHandler):
    @web.authenticated
    @authorized
    async def get(self) -> None:
        """Return the latest saved run of each name."""
        runs = await asyncio.to_thread(_latest_saved)
        self.finish(json.dumps([_row(run) for run in runs]))


def _latest_saved() -> list[Run]:
    store = RunStore.here()
    store.expire()
    return [stored.run for stored in read_all(store.folders(per_series=1)[:MAX_SAVED])]


def _with_saved_state(runs: list[Run]) -> list[Run]:
    """Complete the runs of a cluster with what the disk knows about them."""
    saved = {run.id: run for run in _latest_saved()}
    return [latest_state(run, saved.get(run.id)) for run in runs]


def _saved_view(id: str) -> RunView | None:
    store = RunStore.here()
    stored = store.find(id)
    if stored is None:
        return None
    is_replaced = stored.folder not in store.folders(per_series=1)
    return RunView.of_saved(stored, is_replaced)


async def _find_run(clusters: ClusterManager, id: str, name: str = "") -> RunView | None:
    """Look on the disk, and ask this cluster or all. Raise the error of a cluster only if nothing has the run."""
    saved = await asyncio.to_thread(_saved_view, id)
    if saved is not None and not saved.run.is_active and saved.run.state != "lost":
        return saved
    names = [name]
    if not name:
        names = [row["name"] for row in await clusters.all() if row["state"] == "running"]
    answers = await asyncio.gather(
        *(clusters.ask(name, lambda query: read_run(query, id)) for name in names), return_exceptions=True
    )
    live = next((answer for answer in answers if isinstance(answer, RunView)), None)
    if saved is not None and saved.run.state == "lost":
        if live is not None and live.run.state == "lost":
            saved.run = latest_state(live.run, saved.run)
        return saved
    if view := live or saved:
        return view
    for answer in answers:
        if isinstance(answer, BaseException):
            raise answer
    return None
