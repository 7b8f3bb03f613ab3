"""`docs/reference.md` lists exactly the existing commands and options. Their equivalents in Python are valid."""

import ast
import inspect
import re
from dataclasses import fields
from pathlib import Path

import pytest

import rustray
import rustray._magics.commands.attach
import rustray.clusters
import rustray.dashboard
from rustray._base.text.command_line import Parser, parse_line
from rustray._cells.options import ACTOR, REMOTE
from rustray._magics.commands.line_magic import RUSTRAY
from rustray._maps.driver.options import MapOptions
from rustray.util import state
from tests.support.manual import usage

DOCS = (Path(__file__).parents[3] / "docs" / "reference.md").read_text(encoding="utf-8")
EQUIVALENTS = {
    name: (command.epilog or "").removeprefix("In Python: ") for name, command in RUSTRAY.commands.items()
}


def tables(section: str) -> list[list[list[str]]]:
    """The tables of a section. Each is a list of rows without the header."""
    text = DOCS.split(f"## {section}\n")[1].split("\n##")[0]
    found = []
    for block in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
        lines = [line.replace("\\|", "\0") for line in block.splitlines()]
        rows = [[cell.strip().replace("\0", "|") for cell in line.strip("|").split("|")] for line in lines]
        found.append(rows[2:])
    return found


def flags(cell: str) -> list[str]:
    return re.findall(r"(?<![\w-])--?[a-z][\w-]*", cell)


def test_commands_and_their_options() -> None:
    (rows,) = tables("`%rustray`")
    documented = {command: set(flags(row[1])) for row in rows for command in re.findall("`(.+?)`", row[0])}
    assert documented == {
        usage(name, command): set(command.options) for name, command in RUSTRAY.commands.items()
    }


@pytest.mark.parametrize(("section", "parser"), [("`%%remote`", REMOTE), ("`%%actor`", ACTOR)])
def test_options_of_cell_magics(section: str, parser: Parser) -> None:
    rows = tables(section)[0]
    assert {flag for row in rows for flag in flags(row[0])} == set(parser.options)


def test_each_flag_of_a_map_is_shown_with_its_keyword() -> None:
    equivalents = {flag: row[1] for row in tables("`%%remote`")[0] for flag in flags(row[0])}
    for option in fields(MapOptions):
        if flag := option.metadata["flag"]:
            assert equivalents[flag].startswith(f"`{option.name}=")


@pytest.mark.parametrize("code", [code for code in EQUIVALENTS.values() if code])
def test_equivalents_exist_and_accept_their_arguments(code: str) -> None:
    names = {"rustray": rustray, "state": state, "help": help}
    body = ast.parse(code, mode="eval").body
    for call in body.elts if isinstance(body, ast.Tuple) else [body]:
        assert isinstance(call, ast.Call)
        if isinstance(call.func, ast.Attribute) and isinstance(call.func.value, ast.Call):
            kind = (
                rustray.Workspace if "Workspace" in code else rustray.clusters.Cluster
            )  # what find() returns
            assert hasattr(kind, call.func.attr)
            continue
        function = eval(compile(ast.Expression(call.func), code, "eval"), names)
        if function is not help and function is not rustray.dashboard:
            inspect.signature(function).bind(*call.args)


def test_the_examples_in_the_help_are_valid() -> None:
    examples = re.findall(r"^  %%remote (.*)", REMOTE.format_help(), re.MULTILINE)
    assert examples and all(parse_line(REMOTE, line) for line in examples)
