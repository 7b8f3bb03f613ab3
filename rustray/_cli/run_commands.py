"""`rustray runs` and `rustray cancel`: list, follow and stop the cells and maps of other programs.

Both commands read the saved runs, and ask the running clusters. With "ssh://...", the server runs the command.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import shlex
import sys
import time
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING

from rustray._base.errors import OptionError, RustRayError, SessionError
from rustray._base.model.runs import Run, RunDetails, RunReport
from rustray._base.text.command_line import Parser
from rustray._base.wire.messages.queries import AwaitRunEnd
from rustray._cli.common import LEADER_TIMEOUT_S
from rustray._cluster.deploy import discovery, registry
from rustray._cluster.deploy.connection import Contact, reach
from rustray._storage.durable.runs import RunStore

if TYPE_CHECKING:
    from rustray._dashboard.run_views import RunView
    from rustray._magics.commands.run_list import RunList

EXIT_CODES = {"done": 0, "failed": 3, "stopped": 4, "lost": 5}
"""The exit code of `--wait` for each outcome. In all commands, 1 is an error and 2 is a wrong command line."""
NOT_RUNNING = 6
COMMAND = "rustray runs"
REPEAT_S = 2.0
POLL_S = 0.5


def add_commands(parser: Parser) -> None:
    outcomes = ", ".join(f"{code} {state}" for state, code in EXIT_CODES.items())
    runs = parser.add_command(
        "runs",
        run_runs,
        "List the running and saved cells and maps, or wait for one of them.",
        f"\n\nExit codes of --wait: {outcomes}, {NOT_RUNNING} no such run is running.",
    )
    runs.add_argument(
        "name", nargs="?", default="", metavar="NAME|ID", help="show the errors and output of this run"
    )
    runs.add_flag("--all", "include earlier attempts, and older runs that have succeeded")
    runs.add_flag("--json", "print JSON")
    action = runs.add_mutually_exclusive_group()
    action.add_argument("--wait", action="store_true", help="wait for the end of this run, and then show it")
    action.add_argument(
        "--clear", action="store_true", help="remove the saved runs of this name, or all of them"
    )

    cancel = parser.add_command(
        "cancel",
        run_cancel,
        "Stop a cell or a map. Its finished values stay.",
        f"\n\nThe exit code is {NOT_RUNNING} if no such run is running.",
    )
    cancel.add_argument("name", metavar="NAME|ID", help="as 'rustray runs' lists it")

    for command in runs, cancel:
        command.add_option(
            "--address",
            "ADDRESS",
            "ssh://HOST, or a cluster's name or HOST:PORT (default: all clusters on this machine)",
            default="",
        )


def run_runs(options: argparse.Namespace) -> int:
    from rustray._magics.commands import runs_command  # the other commands start faster without it

    if options.wait and not options.name:
        raise OptionError("--wait needs the name or id of a run. 'rustray runs' lists them.")
    if options.clear and options.json:
        raise OptionError("--clear prints no JSON. Remove --json.")
    if options.address.startswith(discovery.SSH):
        flags = [f"--{flag}" for flag in ("all", "json", "wait", "clear") if getattr(options, flag)]
        return _run_on_server(
            options.address, ["runs", *flags, *(["--", options.name] if options.name else [])]
        )
    with _connected(options.address) as (listing, contacts):
        if options.clear:
            _print(runs_command.clear_runs(listing, options.name, COMMAND))
        elif options.wait:
            run = listing.running(options.name)
            if run is None:
                return _report_not_running(listing, options.name)
            view = _wait(run, contacts.get(run.id))
            _print_run(view, options.json)
            return EXIT_CODES[view.run.state]
        elif options.name:
            _print_run(listing.view(listing.newest(options.name, COMMAND)), options.json)
        elif options.json:
            _print(json.dumps([_fields(run) for run in listing.runs], indent=2))
        else:
            _print(runs_command.run_table(listing, options.all, COMMAND))
    return 0


def run_cancel(options: argparse.Namespace) -> int:
    if options.address.startswith(discovery.SSH):
        return _run_on_server(options.address, ["cancel", "--", options.name])
    with _connected(options.address) as (listing, contacts):
        run = listing.running(options.name)
        if run is None:
            return _report_not_running(listing, options.name)
        listing.stop(run)
        _print(_wait(run, contacts.get(run.id)).title())
    return 0


def _run_on_server(address: str, arguments: list[str]) -> int:
    from rustray._cluster.deploy.ssh.login import run_command

    result = run_command(address, arguments)
    sys.stdout.write(result.stdout)
    sys.stderr.write(result.stderr)
    return result.returncode


@contextlib.contextmanager
def _connected(address: str) -> Iterator[tuple[RunList, dict[str, Contact]]]:
    """Connect to the cluster at `address`, or to all clusters on this machine.

    Yields their runs together with the saved runs, and the connection for each id of a run that a cluster knows.
    """
    from rustray._magics.commands.run_list import RunList

    listing = RunList()
    contacts: dict[str, Contact] = {}
    with contextlib.ExitStack() as stack:
        for cluster in [address] if address else registry.clusters():
            try:
                contact = stack.enter_context(reach(cluster))
                for run in listing.add_cluster(partial(contact.query_within, LEADER_TIMEOUT_S)):
                    contacts[run.id] = contact
            except RustRayError as error:
                if address:
                    raise
                # A cluster without a leader, or of another build, must not hide the other runs.
                if cluster in registry.clusters():
                    print(f"rustray: The cluster {cluster} is left out. {error}", file=sys.stderr)
        yield listing, contacts


def _wait(run: Run, contact: Contact | None) -> RunView:
    """Wait until a run has ended, and its results are no longer pending. The next command may stop the cluster.

    The disk shows this if the run's cluster is on other machines, or has stopped.
    """
    from rustray._cells.nests.saved import find_run
    from rustray._dashboard.run_views import RunView

    ended = latest = None
    if contact is not None:
        ended = latest = _wait_in_cluster(run, contact)
        while latest is not None and latest.is_pending:
            time.sleep(POLL_S)
            latest = _wait_in_cluster(run, contact)
    store = RunStore.here()
    # A run saves its last values after it has reported its end. A lost run never does.
    is_lost = ended is not None and ended.run.state == "lost"
    while (stored := (saved := find_run(run.id, store)) and saved.read()) and not is_lost:
        is_pending = latest is None and stored.state.is_pending  # a full disk may keep an outdated state
        if not (stored.run.is_active or is_pending):
            break
        time.sleep(POLL_S)
    if stored is not None and not stored.run.is_active:
        return RunView.of_saved(stored)
    if ended is None:
        raise RustRayError(
            f"The outcome of {run.name} is unknown. Its cluster is out of reach, and the run was not saved on this "
            f"machine. Look at the output of {run.notebook}."
        )
    return RunView(ended.run, ended.details or RunDetails())


def _wait_in_cluster(run: Run, contact: Contact) -> RunReport | None:
    """Return the last report of a run, or None if the cluster has stopped or has forgotten the run."""
    while contact.alive:
        # The head notices a killed program only when it is asked, so the query is repeated.
        with contextlib.suppress(SessionError):
            return contact.query_within(REPEAT_S, AwaitRunEnd(run.id))
    return None


def _report_not_running(listing: RunList, name: str) -> int:
    """A script must not take the outcome of yesterday's run for today's, so this is never a success."""
    message = f"rustray: No run with the name or id {name!r} is running."
    if ended := [run for run in listing.named(name) if run.has_elements]:
        message += f" To see the last one: {COMMAND} {shlex.quote(ended[0].name)}"
    print(message, file=sys.stderr)
    return NOT_RUNNING


def _fields(run: Run) -> dict[str, object]:
    return run._asdict() | {"usage": run.usage._asdict()}


def _print_run(view: RunView, as_json: bool) -> None:
    if not as_json:
        _print(view)
        return
    details = view.details
    errors = [failure._asdict() for failure in details.failures]
    fields = _fields(view.run) | {"errors": errors, "output": details.output, "notes": details.notes}
    _print(json.dumps(fields, indent=2))


def _print(shown: object) -> None:
    print(str(shown).encode(errors="backslashreplace").decode())  # a file name may not be valid UTF-8
