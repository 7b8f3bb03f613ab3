"""Small programs for real packages, which stand for the package of a user. Each program defines `f`."""

PROGRAMS = {
    "attr": r"""
import attr
@attr.s
class Point:
    x = attr.ib(default=1)

def f(i):
    return attr.asdict(attr.make_class("Row", ["a"])(i)), Point().x
""",
    "babel": r"""
from babel import numbers

def f(i):
    return numbers.format_decimal(i * 1234.5, locale="de")
""",
    "bs4": r"""
from bs4 import BeautifulSoup

def f(i):
    return BeautifulSoup(f"<p><b>{i}</b></p>", "html.parser").select_one("p > b").text
""",
    "click": r"""
import click

def f(i):
    return click.Command("c", params=[click.Option(["-n"], default=i)]).make_context("c", []).params
""",
    "dateutil": r"""
from dateutil import parser, tz

def f(i):
    return parser.parse(f'March {i + 1} 2020 10:00 UTC').astimezone(tz.gettz('Europe/Paris')).isoformat()
""",
    "docutils": r"""
from docutils.core import publish_doctree

def f(i):
    return publish_doctree(f"*a* :sub:`{i}`").pformat()
""",
    "emcee": r"""
import emcee, numpy

def f(i):
    return emcee.autocorr.function_1d(numpy.arange(i + 4.0)).round(6).tolist()
""",
    "fsspec": r"""
import fsspec

def f(i):
    return fsspec.filesystem("file").isdir("/" * (i + 1))
""",
    "httpx": r"""
import httpx

def f(i):
    return str(httpx.Request("GET", "http://localhost", params={"a": i}).url)
""",
    "jinja2": r"""
import jinja2

def f(i):
    return jinja2.Template('{% for a in range(n) %}{{a|string|upper}}{{ b|default(1) }}{% endfor %}').render(n=i)
""",
    "jsonschema": r"""
import jsonschema

def f(i):
    return jsonschema.Draft202012Validator({"type": "integer", "minimum": 1}).is_valid(i)
""",
    "lark": r"""
import lark
GRAMMAR = "start: INT\n%import common.INT"

def f(i):
    return str(lark.Lark(GRAMMAR, parser="lalr").parse(str(i)))
""",
    "loguru": r"""
from loguru import logger

def f(i):
    return logger.level("INFO").no + i
""",
    "mako": r"""
from mako.template import Template

def f(i):
    return Template("${x * 2}").render(x=i)
""",
    "markdown": r"""
import markdown

def f(i):
    return markdown.markdown(f"# Title {i}", extensions=["markdown.extensions.toc"])
""",
    "mistune": r"""
import mistune

def f(i):
    return mistune.html(f"**{i}** and ~~more~~")
""",
    "more_itertools": r"""
import more_itertools

def f(i):
    return list(more_itertools.chunked(range(5), i + 1)), more_itertools.first([], i)
""",
    "mpmath": r"""
import mpmath
mpmath.mp.dps = 30

def f(i):
    return str(mpmath.sqrt(i + 2))
""",
    "natsort": r"""
from natsort import natsorted

def f(i):
    return natsorted(["a10", f"a{i}", "a1"])
""",
    "networkx": r"""
import networkx as nx
G = nx.karate_club_graph()

def f(i):
    return (nx.shortest_path_length(G, 0, i), round(nx.clustering(G, i), 6))
""",
    "optuna": r"""
import optuna
optuna.logging.set_verbosity(40)

def f(i):
    s = optuna.create_study(sampler=optuna.samplers.RandomSampler(i))
    s.optimize(lambda t: t.suggest_float('x', 0, 1), n_trials=2)
    return s.best_value
""",
    "parso": r"""
import parso

def f(i):
    return parso.parse(f"x = {i} + 1").children[0].get_code()
""",
    "pint": r"""
import pint

def f(i):
    return pint.Quantity(i, "km").to("m").magnitude
""",
    "pycparser": r"""
import pycparser

def f(i):
    return pycparser.CParser().parse(f"int a{i};").ext[0].name
""",
    "pydantic": r"""
import pydantic

class C(pydantic.BaseModel):
    a: int
    b: float = 2

def f(i):
    return C(a=str(i)).model_dump()
""",
    "pygments": r"""
from pygments import formatters, highlight, lexers

def f(i):
    return highlight(f"x = {i}", lexers.get_lexer_by_name("python"), formatters.HtmlFormatter())
""",
    "pyparsing": r"""
import pyparsing as pp

def f(i):
    return (pp.Word(pp.alphas) + pp.Opt('!') + pp.common.integer).parse_string(f'a {i}').as_list()
""",
    "requests": r"""
import requests

def f(i):
    return requests.Request("GET", "http://localhost", params={"a": i}).prepare().url
""",
    "rich": r"""
from rich.console import Console
import io

def f(i):
    c = Console(file=io.StringIO(), width=30)
    c.print({'a': i})
    return c.file.getvalue()
""",
    "sortedcontainers": r"""
from sortedcontainers import SortedDict
table = SortedDict(c=1, a=2, b=3)

def f(i):
    return table.peekitem(i)
""",
    "sqlalchemy": r"""
import sqlalchemy as sa

def f(i):
    return sa.create_engine("sqlite://").connect().scalar(sa.select(sa.literal(i) + 1))
""",
    "sqlglot": r"""
import sqlglot

def f(i):
    return sqlglot.transpile(f"select a from t limit {i}", write="tsql")
""",
    "sympy": r"""
import sympy as sp
x = sp.Symbol('x')

def f(i):
    return str(sp.diff(sp.sin(x) ** i, x))
""",
    "tomlkit": r"""
import tomlkit

def f(i):
    return tomlkit.dumps(tomlkit.parse(f"a = {i}  # note"))
""",
    "toolz": r"""
from toolz import curried

def f(i):
    return curried.pipe(range(i), curried.map(str), list)
""",
    "tqdm": r"""
from tqdm import tqdm
import io

def f(i):
    return sum(tqdm(range(i), file=io.StringIO()))
""",
    "traitlets": r"""
import traitlets.config

def f(i):
    return traitlets.config.Application(log_level=10 * i).log_level
""",
    "xarray": r"""
import xarray as xr, numpy as np
d = xr.DataArray(np.arange(12.0).reshape(4, 3), dims=['t', 'x'], coords={'t': range(4)})

def f(i):
    return float(d.sel(t=i).mean())
""",
    "yaml": r"""
import yaml

def f(i):
    return yaml.safe_load(yaml.safe_dump({'a': [i, None, 1.5]}))
""",
}
