"""`rustray top`: the panels of the dashboard in a terminal."""

from __future__ import annotations

import argparse
import os
import termios
import time
import tty
from collections.abc import Generator, Mapping
from contextlib import ExitStack, closing
from select import select
from typing import TYPE_CHECKING, Any

from rustray._base.errors import RustRayError
from rustray._base.text.command_line import Parser
from rustray._cli.common import add_address, connected
from rustray._cluster.deploy import registry
from rustray._dashboard.feed import PANELS, Feed

if TYPE_CHECKING:
    from rich.console import RenderableType

SHOWN = ("health", "nodes", "resources", "progress", "workers", "errors")
NODES_SHOWN = 8
UPDATE_S = 1.0
BAR = 20
"""Width of a bar in characters."""


def add_commands(parser: Parser) -> None:
    top = parser.add_command(
        "top",
        run,
        "Show the nodes, resources, tasks, workers and errors of a cluster, until you press q.",
        "If the output is not a terminal, they are printed once. For the stacks of tasks, run: rustray explain",
    )
    add_address(top)


def run(options: argparse.Namespace) -> int:
    from rich.console import Console
    from rich.live import Live

    console = Console()
    with closing(_screens(options.address, reconnects=os.isatty(1))) as screens:
        first = next(screens)
        # Rich would believe FORCE_COLOR, which a Jupyter kernel sets for all its programs.
        if not os.isatty(1):
            time.sleep(1.1 * UPDATE_S)  # the CPU use of workers needs two measurements
            console.print(next(screens))
            return 0
        with Live(first, console=console, screen=True, auto_refresh=False) as live, ExitStack() as stack:
            keyboard = [0] if os.isatty(0) else []
            if keyboard:  # let it give each key at once
                stack.callback(termios.tcsetattr, 0, termios.TCSADRAIN, termios.tcgetattr(0))
                tty.setcbreak(0, termios.TCSANOW)
            live.refresh()
            # A closed terminal gives no bytes, which also ends the loop.
            while not (select(keyboard, [], [], UPDATE_S)[0] and os.read(0, 1) in b"qQ"):
                live.update(next(screens), refresh=True)
    return 0


def _screens(address: str, *, reconnects: bool) -> Generator[RenderableType]:
    """Yield the present state at each step. If the node that answers dies, another node can replace it."""
    from rich.text import Text

    has_connected = False
    while True:
        try:
            with connected(address) as (query, node):
                has_connected = True
                cluster = registry.cluster_of(node.folder)
                address = cluster or address  # "auto" could later mean another cluster
                feed = Feed(time.time, cluster)
                while True:
                    yield render(feed.fetch(query, SHOWN))
        except RustRayError as error:
            if not (reconnects and has_connected):
                raise
            yield Text(f"{error}\nConnecting again. Press q to quit.")


def render(tables: Mapping[str, Mapping[str, Any]]) -> RenderableType:
    """Draw the values of each panel, and its sources "rows" and "parts": see `plots.bar_rows`."""
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    lines: list[RenderableType] = []
    for name, table in tables.items():
        header = Text.assemble((PANELS[name].title, "bold underline"))
        values = table["values"]
        for label, text, details in zip(values["label"], values["text"], values["details"], strict=True):
            header.append(f"  {label} ").append(text, "bold").append(details and f" {details}", "dim")
        grid = Table.grid(padding=(0, 2))
        rows = table.get("rows", {"y": ()})
        parts = table.get("parts", {})
        for y in rows["y"]:
            bar = Text(no_wrap=True)
            for row, right, colour in zip(parts["y"], parts["right"], parts["color"], strict=True):
                if row == y:
                    has_alpha = len(colour) > 7
                    style = f"{colour[:7]} dim" if has_alpha else colour
                    bar.append("━" * (round(right * BAR) - len(bar)), style)
            label = rows["name"][y]
            details = rows["details"][y]
            if "text" in rows:  # a `ListRow`
                label = " · ".join(
                    filter(None, (label, rows["text"][y].partition("\n")[0], rows["origin"][y]))
                )
                details += f" · {rows['time'][y]}"
            grid.add_row(bar.append(" " * (BAR - len(bar))), Text(label), Text(details))
        if alerts := table.get("alerts"):
            for title, text in zip(alerts["title"], alerts["text"], strict=True):
                lines.append(Text(f"{title}. {text}", "bold red"))
        lines += [
            header,
            _nodes(table) if name == "nodes" else grid,
            *(Text(note, "dim") for note in table["note"]["text"]),
            "",
        ]
    return Group(*lines)


def _nodes(table: Mapping[str, Any]) -> RenderableType:
    """Draw the first rows of `node_tables.nodes_table`, which has the nodes in trouble at its top."""
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    headings = table["headings"]
    nodes = table["nodes"]
    labels = [f"{label}\n{hint}" for label, hint in zip(headings["label"], headings["hint"], strict=True)]
    grid = Table(
        "Node", "State", *labels, box=None, collapse_padding=True, pad_edge=False, header_style="dim"
    )
    remarks = []
    for row, name in enumerate(nodes["name"][:NODES_SHOWN]):
        cells = [f"{nodes[key][row]}\n{nodes[f'{key}_details'][row]}".strip() for key in headings["key"]]
        grid.add_row(Text(name), Text(nodes["state"][row], nodes["color"][row]), *cells)
        if nodes["reason"][row]:
            remarks.append(Text(f"{name}: {nodes['reason'][row]}"))
    if len(nodes["name"]) > NODES_SHOWN:
        remarks.append(Text("To list all nodes: rustray status", "dim"))
    return Group(grid, *remarks)
