"""The notebook and the modules that the actions change."""

HELPER = """
import dataclasses, functools, threading
from tools import units

SCALE = 0
TABLE = {{}}
MISSING = object()
STATE = {{"lock": threading.Lock(), "level": 1}}

def load(n):
    global TABLE
    TABLE = {{key: key * n for key in range(30)}}

def f(x, offsets=[0]):
    with STATE["lock"]:
        return x * {factor} + SCALE + TABLE.get(7, 0) + STATE["level"] + offsets[0] + units.LENGTH

def is_missing(value):
    return value is MISSING

@dataclasses.dataclass
class Shape:
    size: int
    sides = 3

    @property
    def length(self):
        return self.size * self.sides + SCALE + {factor}
"""
FILES = {"tools/__init__.py": "", "tools/units.py": "LENGTH = 1", "gain.txt": "1"}
FILES |= {f"data/{number}.txt": "1" for number in range(3)}

SETUP = """
import decimal, functools, importlib, os, numpy as np, pandas as pd, rustray
import helper, tools.units
importlib.reload(tools.units)
importlib.reload(helper)
os.environ.pop("LEVEL", None)
decimal.getcontext().prec = 28
pd.set_option("display.precision", 6)
k = 1
cfg = {"a": 1, "deep": {"b": [1, 2]}}
big = {i: i for i in range(50)}
names = {"x", "y"}
seq = list(range(60_000))
small = np.arange(6)
view = np.broadcast_to(small, (2, 6))
large = np.arange(200_000)
df = pd.DataFrame({"v": np.arange(150_000), "s": ["p", "q", "r"] * 50_000})
DATA = "data"
shape = helper.Shape(2)
marker = helper.MISSING
from helper import f as imported

class Model:
    gain = 2
    def __init__(self, w): self.w = w
    def at(self, x): return self.w * x + self.gain
model = Model(3)

def inner(x): return x + 1
def read(path):
    with open(path) as file: return int(file.read())
def late():
    import helper
    return helper.SCALE

@rustray.remote
def length_of(shape): return shape.length
"""

TERMS = {
    "k": "k",
    "cfg": "cfg['a'] + sum(cfg['deep']['b'])",
    "big": "big[7] + len(big)",
    "names": "len(names)",
    "seq": "seq[5] + len(seq)",
    "small": "int(small.sum() + view.sum())",
    "large": "int(large[:9].sum())",
    "df": "int(df.v[:9].sum()) + len(df.s[1])",
    "model": "model.at(x)",
    "inner": "inner(x)",
    "helper": "helper.f(x) + helper.SCALE",
    "imported": "imported(x) + late()",
    "shape": "shape.length + helper.is_missing(marker)",
    "units": "tools.units.LENGTH + getattr(helper, 'EXTRA', 0)",
    "folder": "read(f'{DATA}/{x % 3}.txt')",
    "file": "read('gain.txt')",
    "env": "int(os.environ.get('LEVEL', 0))",
    "prec": "len(str(decimal.Decimal(1) / 3))",
}
"""The parts from which the functions are made."""

_MODULE = ("helper", "imported", "shape", "units")
CHANGES = [
    (("k",), "k = {n}"),
    (("cfg",), "cfg['a'] = {n}"),
    (("cfg",), "cfg['deep']['b'][0] = {n}"),
    (("big",), "big[7] = {n}"),
    (("names",), "names ^= {{'n{n}'}}"),
    (("seq",), "seq[5] = {n}"),
    (("small",), "small[2] = {n}"),
    (("large",), "large[3] = {n}"),
    (("large",), "large = np.arange(200_000) * {n}"),
    (("df",), "df.loc[2, 'v'] = {n}"),
    (("df",), "df.loc[1, 's'] = 'z' * {n}"),
    (("model",), "model.w = {n}"),
    (("model",), "Model.gain = {n}"),
    (("model",), "Model.at = lambda self, x: self.w * x - {n} * self.gain"),
    (
        ("model",),
        "class Model:\n    gain = w = {n}\n    def at(self, x): return self.w + x * self.gain\nmodel = Model()",
    ),
    (("inner",), "def inner(x): return x * {n}"),
    (("inner",), "inner = functools.partial(lambda a, x: a - x, {n})"),
    (("env",), "os.environ['LEVEL'] = '{n}'"),
    (("prec",), "decimal.getcontext().prec = 10 + {n}"),
    (_MODULE, "helper.SCALE = {n}"),
    (_MODULE, "helper.load({n})"),
    (_MODULE, "helper.TABLE[7] = {n}"),
    (_MODULE, "helper.STATE['level'] = {n}"),
    (_MODULE, "imported.__defaults__[0][0] = {n}"),
    (_MODULE, "tools.units.LENGTH = {n}"),
    (("helper",), "helper.f = lambda x: x - {n}"),
    (("helper",), "helper.f = imported"),
    (("shape",), "helper.Shape.sides = {n}"),
    (("shape",), "shape = helper.Shape({n}); marker = helper.MISSING"),
    (("units",), "helper.EXTRA = {n}"),
    (("units",), "vars(helper).pop('EXTRA', None)"),
]
"""The terms that each statement affects. `n` has few values, so that earlier states return."""

DAMAGE = "Model.gain = helper.SCALE = helper.EXTRA = helper.Shape.sides = cfg['a'] = -x"
"""What a task does to its worker. Nothing of it may reach later work."""
