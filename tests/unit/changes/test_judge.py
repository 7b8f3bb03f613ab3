"""Each function here really runs, and the judge gets the change that it has made to `T`."""

import ast
import copy
import textwrap

import pytest

from rustray._changes.judge import MISSING, Observed, Verdict, judge, may_collect
from rustray._changes.program import Program
from rustray._changes.uses import Function

HEAD = (
    "import operator, types\ng, key, ready = abs, None, False\nT = {}\ndef f(k):\n    global T, key, ready\n"
)


def source(start, body):
    own, _, rest = body.partition("\n--\n")
    return f"{HEAD.format(start)}{textwrap.indent(own, '    ')}\n{rest}"


def verdict_of(start, body, loop="f(k)"):
    text = source(start, body)
    space = {}
    exec(text, space)
    objects = space.copy()
    before = {name: copy.deepcopy(space[name]) for name in ("T", "key", "ready")}
    exec(loop, space, {"k": 3})
    changes = []
    for name, old in before.items():
        new = space[name]
        if new is not objects[name]:
            changes.append(Observed(["lab", name], old))
        elif new != old:
            key = next((key for key in new if old.get(key) != new[key]), None) if type(new) is dict else None
            was = MISSING if len(new) > len(old) else old if key is None else old[key]
            changes.append(Observed(["lab", name], was, new, [key]))
    assert changes[0].path[-1] == "T"
    program = Program((text.encode(),), Function(ast.parse(loop)))
    return judge(changes, [[program]] * len(changes))[0].verdict


PROGRAMS = {
    Verdict.MEMO: [
        ("{}", "if k not in T: T[k] = g(k)\nreturn T[k]"),
        ("{}", "if k < 2: return k\nif k in T: return T[k]\nT[k] = y = f(k - 1) + f(k - 2)\nreturn y"),
        ("{}", "try: return T[k]\nexcept KeyError: T[k] = g(k)"),
        ("{}", "y = T.get(k)\nif y is None: y = T[k] = g(k)\nreturn y"),
        ("{}", "if (y := T.get(k)) is not None: return y\nT[k] = y = g(k)\nreturn y"),
        ("{}", "return T.setdefault(k, g(k))"),
        ("{3: None}", "if T[k] is None: T[k] = g(k)\nreturn T[k]"),
        ("{}", "if k not in T: T[k] = g(k)\nif len(T) > 9: del T[min(T)]\nreturn T[k]"),
        ("{}", "if k not in T: T.update({k: g(k)})\nreturn T[k]"),
        ("{}", "if k not in T:\n    T[k] = g(k)\n    print(len(T))\nreturn T[k]"),
        ("{}", "known = T\nif k not in known: known[k] = g(k)\nreturn known[k]"),
        ("{}", "inner = T.setdefault(1, {})\nif k not in inner: inner[k] = g(k)\nreturn inner[k]"),
        ("{}", "if k in T and 5 - T[k][0] < 60: return T[k][1]\nT[k] = 5, g(k)\nreturn T[k][1]"),
        (
            "{}",
            "y = get(k)\nif y is None: put(k, y := g(k))\n--\ndef get(k): return T.get(k)\ndef put(k, y): T[k] = y",
        ),
        (
            "{}",
            "return look(T, k)\n--\ndef look(known, k):\n    if k not in known: known[k] = g(k)\n    return known[k]",
        ),
        (
            "{}",
            "if box.get(k) is None: box.put(k)\n--\nclass Box:\n    def get(self, k): return T.get(k)\n"
            "    def put(self, k): T[k] = g(k)\nbox = Box()",
        ),
        ("{}", "operator.setitem(T, k, 1)"),
        ("None", "if T is None: T = {}\nif k not in T: T[k] = g(k)\nreturn T[k]"),
        ("[1]", "while len(T) <= k: T.append(T[-1] * len(T))\nreturn T[k]"),
        ("[1]", "for n in range(len(T), k + 1): T.append(T[n - 1] * n)\nreturn T[k]"),
        ("[1]", "if len(T) <= k: T = list(range(2 * k))\nreturn T[k]"),
        ("set()", "if k not in T:\n    T.add(k)\n    print('once')"),
        ("set()", "if k in T: return\nT.add(k)\nprint('once')"),
    ],
    Verdict.LOAD: [
        ("None", "if T is None: T = g(k)"),
        ("None", "if T is not None: return T\nT = g(k)\nreturn T"),
        ("None", "T = T or g(k)"),
        ("None", "T = g(k) if T is None else T"),
        ("None", "if globals().get('T') is None: T = g(k)"),
        ("{}", "if not T: T.update({1: 2})"),
        ("{}", "if 'model' not in T: T['model'] = g(k)"),
        ("{}", "try: return T['model']\nexcept KeyError: T['model'] = g(k)"),
        ("0", "if not ready:\n    T += 1\n    ready = True"),
        ("[]", "if not ready:\n    load()\n    ready = True\n--\ndef load(): T.append(1)"),
        ("None", "if T is None: T = g(k)\n--\ndef use(model):\n    global T\n    T = model"),
        ("False", "if T: return True\nT = True\nreturn True"),
    ],
    Verdict.RELOAD: [
        ("None", "if k != key: key, T = k, g(k)\nreturn T"),
        ("None", "if T is None or key != k:\n    key = k\n    T = g(k)\nreturn T"),
    ],
    Verdict.PARAMETER: [
        ("0", "T = k\nreturn T"),
        ("0", "T = k\n--\ndef later(): return T"),
        ("0", "if k > 0: T = 1\nelse: T = 2\nreturn T"),
        ("0", "T = 0\nfor n in range(k): T += n\nreturn T"),
        ("0", "T = 0\nfor n in range(k): step()\nreturn T\n--\ndef step():\n    global T\n    T += 1"),
        ("0", "args = types.SimpleNamespace(T=k)\nT = args.T\nreturn T"),
        ("0", "globals().update({'T': k})\nreturn T"),
        ("{}", "T.clear()\nif k not in T: T[k] = g(k)\nreturn T[k]"),
        ("[0]", "T[:] = [k]\nreturn T"),
        ("[0, 0]", "T[0] = k\nT[1] = T[0] * 2"),
        ("[]", "T.clear()\nT.append(k)\nreturn sum(T)"),
        ("[0, 0]", "for n in range(2): T[n] = k\nreturn sum(T)"),
        ("{'rate': 0}", "T['rate'] = k\nreturn dict(**T)"),
        ("{'rate': 1}", "for name in ['rate']: T[name] = k\nreturn dict(**T)"),
        ("None", "if T is None: T = [0]\nT[:] = [k]\nreturn T"),
    ],
    Verdict.WRITE: [
        ("{}", "T[k] = g(k)"),
        ("{}", "T[k] = g(k)\nreturn T[k]"),
        ("{}", "T[k] = True"),
        ("{}", "if k not in T: T[k] = g(k)"),
        ("{}", "if T.get(k): return 0\nT[k] = True\nreturn T[k]"),
        ("{}", "if k in T: return None\nT[k] = g(k)\nreturn T[k]"),
        ("{}", "return T.setdefault(str(k), len(T))"),
        ("{}", "n = len(T)\nif k not in T: T[k] = n\nreturn T[k]"),
        ("{}", "if k not in T: T[k] = g(k)\nreturn T[k] + sum(T.values())"),
        ("{}", "T[k] = T.get(k, 0) + 1\nreturn T[k]"),
        ("{}", "if k not in T or k > T[k]: T[k] = k\nreturn T[k]"),
        ("{}", "if k not in T: T[k] = []\nT[k].append(1)\nreturn T[k]"),
        ("{}", "T.setdefault(k, []).append(1)"),
        ("{}", "group = T.setdefault(k, [])"),
        ("{}", "keep(T, k)\n--\ndef keep(results, k): results[k] = g(k)"),
        ("{3: 1}", "T[k] = 7\nreturn T[k]"),
        ("0", "T += 1"),
        ("0", "T = k"),
        ("0", "T = max(T, k)"),
        ("0", "if k > T: T = k"),
        ("0", "if k == 0: T = 0\nT += k"),
        ("0", "if k != key:\n    key = k\n    T += 1"),
        ("None", "if g(k): T = k\n--\ndef result(): return T"),
        ("None", "if T is None or k > T[0]: T = k, 1"),
        ("None", "last, T = T, k"),
        ("None", "if T is None: T = k\nstep = k - T\nT = k\nreturn step"),
        ("False", "if not T:\n    T = True\n    return 'first'\nreturn 'later'"),
        ("[]", "T.append(k)"),
        ("[1]", "return T.pop()"),
        ("[]", "if k not in T: T.append(k)\nreturn T[k - 3]"),
        ("[]", "if len(T) < 9: T.append(k)\nreturn T[k - 3]"),
        ("[]", "if not ready: T.append(k)"),
        ("[]", "operator.iadd(T, [k])"),
        ("set()", "if k not in T: T.add(k)"),
        ("set()", "if k not in T:\n    T.add(k)\n    print('new')\n    g(k)"),
    ],
}


@pytest.mark.parametrize(
    ("start", "body", "verdict"),
    [(*program, verdict) for verdict in PROGRAMS for program in PROGRAMS[verdict]],
)
def test_the_verdict(start, body, verdict):
    assert verdict_of(start, body) is verdict


@pytest.mark.parametrize(
    ("loop", "verdict"),
    [
        ("f(k)\nread()", Verdict.PARAMETER),
        ("read()\nf(k)", Verdict.WRITE),
        ("if k: f(k)\nread()", Verdict.WRITE),
        ("if k:\n    f(k)\n    read()", Verdict.PARAMETER),
    ],
)
def test_the_body_must_set_a_parameter_before_it_is_read(loop, verdict):
    assert verdict_of("0", "T = k\n--\ndef read(): return T", loop) is verdict


@pytest.mark.parametrize(
    ("body", "collects"),
    [
        ("np.sin(k, out=T)", False),
        ("T[:k] = 1", False),
        ("T.fill(0)\nT[k] = 1", False),
        ("np.add(T, k, out=T)", True),
        ("np.add.at(T, k, 1)", True),
        ("T[k, :] = g(k)", True),
        ("T.loc[k] = g(k)", True),
        ("T[k : k + 2] = 0", True),
    ],
)
def test_an_array_is_a_buffer_or_collects(body, collects):
    assert may_collect("T", Program((source("None", body).encode(),))) is collects


def test_local_variables_parts_and_constructors_write_nothing():
    text = b"def f(k):\n    T = []\n    T.append(k)\ndef g(k): T.size = T[k]\n"
    text += b"class A:\n    def __init__(self): self.T = {}"
    assert not Program((text,)).usage("T").writes


@pytest.mark.parametrize(("loop", "verdict"), [("data.rows", Verdict.MEMO), ("keep(k)", Verdict.WRITE)])
def test_a_new_attribute_comes_from_a_setattr_only_if_the_loop_reaches_it(loop, verdict):
    program = Program((b"def keep(k): setattr(data, str(k), k)",), Function(ast.parse(loop)))
    (judgement,) = judge([Observed(["lab", "data", "other"], MISSING)], [[program]])
    assert judgement.verdict is verdict
