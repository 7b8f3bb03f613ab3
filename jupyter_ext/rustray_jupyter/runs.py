"""The REST API for the runs of a cluster, and for the cards of a reopened notebook."""

from __future__ import annotations

import asyncio
import json
from http import HTTPStatus

from jupyter_server.auth.decorator import authorized
from tornado import web

from rustray._base.model.runs import Run
from rustray._base.wire.messages.queries import ListRuns, StopRun
from rustray._runtime.console import saved_cards
from rustray._runtime.console.bars import laid_out
from rustray._ui.dashboard.runs import GONE, STATE_COLOURS, RunView, read_run, state_text, summary
from rustray_jupyter.handlers import ClusterAPIHandler

WITHOUT_KERNEL = (
    "This state is from the cluster. After a restart of the kernel, %rustray attach gets the results."
)


def _row(run: Run) -> dict[str, object]:
    return run._asdict() | {
        "is_active": run.is_active,
        "state_text": state_text(run),
        "summary": summary(run),
        "colour": STATE_COLOURS[run.state],
    }


class RunsHandler(ClusterAPIHandler):
    @web.authenticated
    @authorized
    async def get(self, name: str) -> None:
        runs = await self.clusters.ask(name, lambda query: query(ListRuns()))
        self.finish(json.dumps([_row(run) for run in runs]))


class RunHandler(ClusterAPIHandler):
    @web.authenticated
    @authorized
    async def get(self, name: str, id: str) -> None:
        """Return the row of a run, with "title_html" and "body_html"."""
        view = await self.clusters.ask(name, lambda query: read_run(query, id))
        if view is None:
            self.set_status(HTTPStatus.NOT_FOUND)
            self.finish({"message": GONE, "reason": "NoSuchRun"})
            return
        self.finish(_row(view.run) | {"title_html": view.title_html(), "body_html": view.body_html()})

    @web.authenticated
    @authorized
    async def delete(self, name: str, id: str) -> None:
        await self.clusters.ask(name, lambda query: query(StopRun(id)))
        self.set_status(HTTPStatus.NO_CONTENT)
        self.finish()


class CardHandler(ClusterAPIHandler):
    """Return the present output of a card as {"data", "has_ended"}. "data" is null if its run is unknown."""

    @web.authenticated
    @authorized
    async def get(self, id: str) -> None:
        if data := await asyncio.to_thread(saved_cards.load, id):
            self.finish({"data": data, "has_ended": True})
            return
        # No kernel has seen the end of this run.
        view = await self._find_run(id)
        if view is None:
            self.finish({"data": None, "has_ended": False})
            return
        has_ended = not view.run.is_active
        lines = [view.title_html()]
        if has_ended:
            lines.append(view.body_html())
        if view.run.state != "lost":
            lines.append(f"<small>{WITHOUT_KERNEL}</small>")
        html = laid_out(*lines)
        self.finish({"data": {"text/plain": repr(view), "text/html": html}, "has_ended": has_ended})

    async def _find_run(self, id: str) -> RunView | None:
        """Ask all clusters. Raise the error of a cluster only if no other cluster has the run."""
        names = [row["name"] for row in await self.clusters.all() if row["state"] == "running"]
        answers = await asyncio.gather(
            *(self.clusters.ask(name, lambda query: read_run(query, id)) for name in names),
            return_exceptions=True,
        )
        for answer in answers:
            if isinstance(answer, RunView):
                return answer
        for answer in answers:
            if isinstance(answer, BaseException):
                raise answer
        return None
