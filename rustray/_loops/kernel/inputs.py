"""Evaluates the `for` line of a loop in the kernel.

A map reads its inputs ahead, but a plain loop reads each input after the iteration before it. This makes a difference
in two cases, which both end with an error:

1. The writes change later inputs, as `todo.append(x)` does in `for x in todo`. So the replay reads a container a second
   time, in step with the writes, and compares the inputs. Other code must run only once, because it may shuffle or
   consume something. If such lazy inputs may see the writes, the loop is refused at once.
2. Reading an input changes an object that the body reads, as in `for frame in trajectory: f(atoms.positions)`. Workers
   get this object only once.
"""

from __future__ import annotations

import ast
import builtins
import contextlib
import functools
import gc
import itertools
from collections.abc import Callable, Collection, Iterable, Iterator
from types import CellType, GeneratorType
from typing import Any

from rustray._base.model.atoms import ATOMS
from rustray._cells.kernel.reads import ReadSearch, code_in
from rustray._cells.options import MapClause
from rustray._cells.variables.digests import digest
from rustray._integrations import package_of
from rustray._integrations.array_copies import is_table
from rustray._integrations.blocks import Blocks, NumberedBlocks
from rustray._integrations.registry import integration
from rustray._integrations.sklearn import count_folds, is_parameter_grid
from rustray._loops.compiler.effects import Effects, is_output
from rustray._loops.compiler.induction import InductionVariable
from rustray._loops.compiler.plan import InputRules
from rustray._loops.compiler.scope import UNKNOWN, names_used_by
from rustray._loops.compiler.syntax import key_expressions, names_in, refusal
from rustray._loops.kernel.ordered import LateRefusal
from rustray._loops.kernel.unaliased import is_progress_bar
from rustray._loops.read_only import ReadOnlyVariables
from rustray._loops.shared_parts import Parts, can_collect, is_array, is_immutable, parts_in
from rustray._loops.worker.aliases import compares_by_identity
from rustray._maps.driver.inputs import Inputs, is_stored, length_of

SEARCHED_INPUTS = 100
"""So many inputs are searched for the parts of a collected variable before the run."""
COUNTED_INPUTS = 65_536
"""So many inputs of a fixed iterator are read at once, to find its length."""
MAX_FOLDS = 100
"""More folds do not count as fixed. They would wait in memory for their hashes, and each has an index of all rows."""
_COMBINATORIC = (
    itertools.product,
    itertools.combinations,
    itertools.combinations_with_replacement,
    itertools.permutations,
)
_END = object()


def _is_fixed(iterable: object) -> bool:
    """Return whether a lazy iterable runs none of the user's code, and changes no item that it has given."""
    if (folds := count_folds(iterable)) is not None:
        return folds <= MAX_FOLDS
    return type(iterable) in _COMBINATORIC or is_parameter_grid(iterable)


def _state_of(value: object) -> object:
    if isinstance(value, tuple):  # each call of `itertuples` creates a new class for its rows
        return [_state_of(part) for part in value]
    return repr(value) if type(value) in ATOMS else digest(value)


class LiveIterable:
    """An iterable that reads the collected variable `name`. `again` is a second iterator over it."""

    def __init__(self, name: str, line: int, again: Iterator[object]) -> None:
        self._name = name
        self._line = line
        self._again = again
        self._states: list[object] = []
        next(
            again, None
        )  # no write comes before the first input, and `iterrows` looks at its table only here

    def recording(self, iterable: Iterable[object]) -> Iterator[object]:
        for value in iterable:
            self._states.append(_state_of(value))
            yield value
        self._states.append(_END)

    def check_next(self, index: int) -> None:
        """Call this after the writes of each iteration. Raises LateRefusal if they have changed the next input."""
        if index + 1 >= len(self._states):
            return
        value = next(self._again, _END)
        if (_END if value is _END else _state_of(value)) != self._states[index + 1]:
            raise LateRefusal(
                f"%%remote --map: line {self._line} reads `{self._name}`, and the writes of the loop change its later "
                f"inputs. Collect the results in another variable, or loop over a copy of `{self._name}`."
            )


class LoopInputs:
    """The inputs of the `for` line `loop`. `clause` has the `inductions`, and then its variables. Raises OptionError.

    The results must get the notebook's own objects for the `kept` variables, also if the inputs are lazy.

    Attributes
    ----------
    head
        The first inputs. It is empty if the loop has none.
    rules
        What the planner must know about the variables.
    live
        The iterables that read a variable which the body changes.
    may_see_writes
        Whether an early write could change a later input.
    outputs
        The variables that get axes or open files.
    last
        The input that was read last.
    description
        The `desc` of a progress bar in the `for` line, or "".
    bars
        The bars that exist already, as for `for x in bar`. The replay advances them, because inputs are read ahead.
    """

    def __init__(
        self,
        loop: ast.For,
        clause: MapClause,
        file: str,
        effects: Effects,
        inductions: list[InductionVariable],
        *,
        kept: Collection[str] = (),
    ) -> None:
        scope = effects.scope
        self._loop = loop
        self._names = clause.names
        self._in_results = kept
        self._has_inductions = bool(inductions)
        self._assignment = compile(f"{clause.target} = __input__", file, "exec")
        self._space = scope.space
        self._file = file
        self._written = {
            name: parts for name, parts in effects.changed.items() if not is_output(scope.outside[name])
        }
        self._assigned = scope.assigned - scope.imported
        self._is_stored = True
        self._runs_code = False
        self._has_fixed_part = False
        self._copies: set[str] = set()  # these get a copy in plain Python too, such as a row of `iterrows`
        self._from_containers: set[str] = set()
        self._kept: list[dict[str, object]] = []
        self.live: list[LiveIterable] = []
        self.description = ""
        self.bars: list[Any] = []
        iterable, self._length = self._evaluate(loop.iter, loop.target)
        if inductions:
            numbers = [itertools.count(induction.start, induction.step) for induction in inductions]
            iterable = zip(*numbers, iterable, strict=False)
        self._values: Iterable[object]
        self._are_fixed = self._is_stored and self._has_fixed_part
        if self._are_fixed:
            # They stay an iterator, because a product may repeat large values, and a list is pickled all at once.
            self._is_stored = False
            iterable = self._counted(iter(iterable))
        self._is_stored |= isinstance(iterable, Blocks)
        if self._is_stored:
            # A map over a list survives a restart of the kernel, and hashes its inputs only if it must.
            self._values = iterable if isinstance(iterable, range | Blocks) else list(iterable)
            self.head = list(self._values[:SEARCHED_INPUTS])
            self.last = self._values[-1] if self.head else None
        else:
            iterator = iter(iterable)
            self.head = list(itertools.islice(iterator, 1))  # an iterator may fill the same object again
            self._values = itertools.chain(self.head, iterator)
        self._check_head()
        is_read = isinstance(self._values, range | list)
        self.may_see_writes = bool(self.live or (not is_read and self._written_in(loop.iter)))
        self._written = {}  # the traceback of a failed loop keeps this object
        first = self.bound(self.head[0]) if self.head else {}
        self.outputs = {name for name, value in first.items() if is_output(value)}
        self.rules = self._rules(first, effects, [induction.name for induction in inductions])

    def _counted(self, iterator: Iterator[object]) -> Iterator[object]:
        """Find the length of fixed inputs. If they are too many to wait for their hashes, they are not fixed."""
        if self._length is not None:
            self._are_fixed = self._length < COUNTED_INPUTS
            return iterator
        first = list(itertools.islice(iterator, COUNTED_INPUTS))
        self._are_fixed = len(first) < COUNTED_INPUTS
        if self._are_fixed:
            self._length = len(first)
        return itertools.chain(first, iterator)

    def _check_head(self) -> None:
        for name, parts in self._written.items():
            if parts.are_in([self.head]):
                raise refusal(
                    self._loop.lineno,
                    f"gives the body parts of `{name}`, but the writes into `{name}` happen only in the notebook. "
                    f"Collect the results in another variable, or loop over a copy, such as copy.deepcopy({name}).",
                )

    def _rules(self, first: dict[str, object], effects: Effects, inductions: list[str]) -> InputRules:
        # Numbers cannot change, and the comparison would slow down tiny iterations.
        if type(self._values) is range:
            return InputRules()
        exempt = {*self._copies, *self.outputs, *effects.scope.private, *inductions}
        read_only = [name for name in first if name not in exempt]
        # Lazy inputs may not fit into memory together. But a dict would keep its keys anyway.
        in_keys = {name.id for name in names_in(*key_expressions(*effects.scope.statements))}
        originals = []
        for name in read_only:
            is_key = name in in_keys and compares_by_identity(first[name])
            if (
                is_key
                or name in self._in_results
                or (name in self._from_containers and (self._is_stored or not is_immutable(first[name])))
            ):
                originals.append(name)
        return InputRules(read_only, originals, inductions)

    @property
    def stored(self) -> Iterable[object]:
        """The inputs that the kernel keeps, and that the writes must not change."""
        if not self._is_stored:
            return [[variables[name] for name in self.rules.originals] for variables in self._kept]
        return list(map(_without_outputs, self._values)) if self.outputs else self._values

    def originals(self, index: int) -> dict[str, object]:
        """Return the notebook's own objects for the variables of the `for` line."""
        if self._is_stored:
            return self.bound(self._values[index])  # type: ignore[index]
        return self._kept[index] if self._kept else {}

    def _run(self, node: ast.expr) -> Any:
        return eval(compile(ast.Expression(node), self._file, "eval"), self._space)

    def _evaluate(self, node: ast.expr, target: ast.expr) -> tuple[Iterable[object], int | None]:
        """Return the iterable of an expression, and its length or None. `target` gets its items."""
        match node:
            case ast.Call(
                func=ast.Attribute(value=receiver, attr="iterrows" | "itertuples" | "items" as method)
            ):
                table = self._run(receiver)
                arguments, keywords = self._arguments(node)
                if method == "items" and not is_table(table):
                    return self._leaf(node, target, table.items(*arguments, **keywords))
                self._is_stored = False
                create = functools.partial(getattr(table, method), *arguments, **keywords)
                if method == "iterrows":
                    return self._rows(node, target, table, create)
                rows = self._watched(node, create)
                return rows, table.shape[-1] if method == "items" else length_of(table)
            case ast.Call(func=ast.Name() | ast.Attribute(value=ast.Name()) as function, args=[first, *rest]):
                if not any(isinstance(argument, ast.Starred) for argument in node.args):
                    called = self._run(function)
                    if called is builtins.zip:
                        return self._zipped(node, target)
                    if called is builtins.enumerate:
                        iterable, length = self._evaluate(first, _parts(target, 2)[1])
                        arguments, keywords = self._arguments(ast.Call(function, rest, node.keywords))
                        numbered: Any = NumberedBlocks if isinstance(iterable, Blocks) else enumerate
                        return numbered(iterable, *arguments, **keywords), length
                    if called is builtins.reversed or getattr(called, "__name__", "") == "ndenumerate":
                        container = self._run(first)
                        self._is_stored &= called is builtins.reversed and is_stored(container)
                        self._note_container(container, target)
                        return self._watched(node, lambda: called(container)), None
                    # A bar would count the inputs that were sent. The card replaces it.
                    if _is_range_with_bar(called):
                        self._read_description(node.keywords)
                        return self._leaf(node, target, range(*map(self._run, node.args)))
                    if _is_iterable_with_bar(called):
                        iterable, length = self._evaluate(first, target)
                        self._read_description(node.keywords, positional=rest)
                        total = [keyword.value for keyword in node.keywords if keyword.arg == "total"]
                        return iterable, self._run(total[0]) if total and length is None else length
        return self._leaf(node, target, self._run(node))

    def _read_description(self, keywords: list[ast.keyword], positional: Iterable[ast.expr] = ()) -> None:
        given = [*positional, *(keyword.value for keyword in keywords if keyword.arg == "desc")]
        if given:
            self.description = str(self._run(given[0]) or "")

    def _rows(
        self, call: ast.Call, target: ast.expr, table: Any, create: Callable[[], Iterable[object]]
    ) -> tuple[Iterable[object], int | None]:
        self._copies.update(name.id for name in names_in(target))
        if package_of(type(table)) == "pandas" and not (call.args or call.keywords):
            written = [self._space[name] for name in self._written_in(call)]
            if rows := integration("pandas_loops").table_rows(table, written):
                return rows, len(rows)
        return self._watched(call, create), length_of(table)

    def _arguments(self, call: ast.Call) -> tuple[list[Any], dict[str, Any]]:
        keywords: dict[str, Any] = {}
        for keyword in call.keywords:
            value = self._run(keyword.value)
            keywords |= {keyword.arg: value} if keyword.arg else value
        return [self._run(argument) for argument in call.args], keywords

    def _zipped(self, call: ast.Call, target: ast.expr) -> tuple[Iterable[object], int | None]:
        pairs = zip(call.args, _parts(target, len(call.args)), strict=True)
        iterables, lengths = zip(*(self._evaluate(argument, part) for argument, part in pairs), strict=True)
        _none, keywords = self._arguments(ast.Call(call.func, [], call.keywords))
        return zip(*iterables, **keywords), None if None in lengths else min(lengths)  # noqa: B905

    def _note_container(self, value: object, target: ast.expr) -> None:
        if is_stored(value) and not is_array(value):
            self._from_containers.update(name.id for name in names_in(target))

    def _leaf(self, node: ast.expr, target: ast.expr, value: Any) -> tuple[Iterable[object], int | None]:
        if isinstance(node, ast.Name) and _without_bar(value) is not value:
            self.bars.append(value)
            iterable, length = self._leaf(node, target, value.iterable)
            return iterable, value.total if length is None else length
        if isinstance(value, range):
            return value, len(value)
        are_groups = type(value).__name__.endswith("GroupBy")
        if are_groups:
            self._copies.update(name.id for name in names_in(target))
        self._note_container(value, target)
        is_fixed = _is_fixed(value)
        self._has_fixed_part |= is_fixed
        if not (is_fixed or is_stored(value)):
            self._is_stored = False
            self._runs_code = True
        if are_groups and package_of(type(value)) == "pandas":
            if groups := integration("pandas_loops").table_groups(value):
                return groups, len(groups)
        is_container = isinstance(value, Collection) and not is_output(value)
        if are_groups or is_container or can_collect(value):
            return self._watched(node, lambda: value), length_of(value)
        iterator = iter(value)
        if name := self._seen_by(iterator):
            raise refusal(
                node.lineno,
                f"reads `{name}` while it creates the inputs, but the loop changes `{name}` only after all inputs are "
                "read. If the inputs should not see these changes, put list(...) around them.",
            )
        if is_fixed and (folds := count_folds(value)):
            return iterator, folds
        return iterator, length_of(value)

    def _seen_by(self, iterator: Iterator[object]) -> str:
        """Return a variable of the loop's writes that an iterator may read, or "".

        The names in the `for` line do not show this. `product(range(len(grid)), ...)` has finished with `grid`, and a
        generator of an earlier cell has not.
        """
        frame = iterator.gi_frame if isinstance(iterator, GeneratorType) else None
        if frame and frame.f_globals.get("__name__", "").startswith("sklearn.model_selection"):
            return ""  # `split` looks at the data only before the first fold
        held = [value for value in _held_by(iterator) if value is not self._space]
        search = ReadSearch(self._space, {})
        for value in held:
            if not isinstance(
                value, tuple | list | dict
            ):  # the functions in these are inputs, and do not run here
                search.add_names(code_in(value, self._space).names)
        held += map(self._space.get, search.names)
        seen = search.names & {*self._written, *self._assigned}
        return min(
            seen.union(name for name, parts in self._written.items() if parts.are_in(held)), default=""
        )

    def _variables_of(self, node: ast.expr) -> dict[str, object]:
        """Return the variables that an expression reads, also through its functions."""
        search = ReadSearch(self._space, {})
        search.add_names(names_used_by(node))
        return {name: _without_bar(self._space[name]) for name in search.names if name in self._space}

    def _written_in(self, node: ast.expr) -> list[str]:
        """Return the variables whose writes an expression may see."""
        variables = self._variables_of(node) if self._written else {}
        return [name for name, parts in self._written.items() if parts.are_in(variables.values())]

    def _watched(self, node: ast.expr, create: Callable[[], Iterable[object]]) -> Iterable[object]:
        iterable = create()
        if names := self._written_in(node):
            self.live.append(LiveIterable(names[0], node.lineno, iter(create())))
            return self.live[-1].recording(iterable)
        return iterable

    def bound(self, value: Any) -> dict[str, object]:
        """Return the variables of the `for` line for an input. An iterator in it stays unread, and is `UNKNOWN`."""
        variables = dict.fromkeys(self._names, UNKNOWN)
        is_unpacked = not isinstance(self._loop.target, ast.Name)
        without_inductions = value[-1] if self._has_inductions else value
        if not (is_unpacked and isinstance(without_inductions, Iterator)):
            with contextlib.suppress(TypeError, ValueError):  # its iteration fails with this error
                exec(self._assignment, {"__input__": value}, variables)
        return variables

    def for_map(self, read: Iterable[str]) -> Inputs:
        """`read` are the variables that the body reads. Call this right before the snapshot."""
        if self._is_stored:
            return Inputs(self.stored)
        shared = []
        if self._runs_code:
            parts = Parts(parts_in(self._variables_of(self._loop.iter).values()))
            shared = [name for name in read if parts.are_in([self._space.get(name)])]
        values = self._checking(ReadOnlyVariables(self._space, shared))
        return Inputs(values, expected=self._length, are_fixed=self._are_fixed)

    def _checking(self, variables: ReadOnlyVariables) -> Iterator[object]:
        kept = self.outputs.union(self.rules.originals)
        due = 2  # the variables may be large, so the pauses between the comparisons double
        for count, value in enumerate(self._values, 1):
            if count == due:
                due *= 2
                if name := variables.change():
                    raise refusal(
                        self._loop.lineno,
                        f"changes `{name}` for each input, but the workers get it only once. Loop over indexes, load "
                        f"the input in the first line of the body, and add --private {name}",
                    )
            self.last = value
            if kept:
                self._kept.append({name: part for name, part in self.bound(value).items() if name in kept})
            yield _without_outputs(value) if self.outputs else value


def _without_bar(value: object) -> object:
    """Return the iterable of a progress bar, or else the value itself."""
    iterable = getattr(value, "iterable", None) if is_progress_bar(value) else None
    return value if iterable is None else iterable


def _without_outputs(value: Any) -> object:
    """Leave out axes and open files, which only the ordered lines use. The `for` line can still unpack the rest."""
    if type(value) is tuple:
        return tuple(map(_without_outputs, value))
    is_row = type(value) is list or (is_array(value) and value.dtype == object and value.ndim > 0)
    if is_row and any(map(is_output, value)):
        return list(map(_without_outputs, value))
    return None if is_output(value) else value


def _held_by(iterator: Iterator[object]) -> list[object]:
    """Return the objects from which an iterator reads, also through further iterators."""
    held = []
    waiting: list[object] = [iterator]
    visited = set()
    while waiting:
        value = waiting.pop()
        if id(value) in visited:
            continue
        visited.add(id(value))
        has_iterators = type(value) is tuple and any(isinstance(part, Iterator) for part in value)
        if has_iterators or isinstance(value, Iterator | CellType):
            waiting += gc.get_referents(value)
            if package_of(type(value)) == "numpy":  # the garbage collector does not enter `flat` and `nditer`
                waiting += getattr(value, "base", None), getattr(value, "operands", None)
        else:
            held.append(value)
    return held


def _parts(target: ast.expr, count: int) -> list[ast.expr]:
    """Return the targets for the parts of a tuple. Without a variable for each part, they are empty."""
    if isinstance(target, ast.Tuple | ast.List) and len(target.elts) == count:
        return target.elts
    return [ast.Tuple([], ast.Store())] * count


def _is_range_with_bar(function: object) -> bool:
    return package_of(function) == "tqdm" and getattr(function, "__name__", "").endswith("range")


def _is_iterable_with_bar(function: object) -> bool:
    return package_of(function) == "tqdm" and "tqdm" in getattr(function, "__name__", "")
