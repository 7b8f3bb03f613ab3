"""Answers how all functions together use one shared name. Functions are matched with their calls by name alone."""

import ast
import functools
from collections.abc import Collection, Iterable
from typing import NamedTuple

from rustray._changes.guards import Guards
from rustray._changes.places import ANY_ARGUMENT, ANY_ATTRIBUTE
from rustray._changes.uses import WRITES, Action, Branches, Function, Step, Use, functions_of


class Program(NamedTuple):
    """The `sources` of the functions that may have made a change, and the `body` of the loop that has called them."""

    sources: tuple[bytes, ...]
    body: Function | None = None

    def usage(self, name: str, stand_in: str = "") -> Usage:
        """With a `stand_in`, the uses of that name count too: see `ANY_ATTRIBUTE` and `ANY_ARGUMENT`."""
        return _usage(self, name, stand_in)


class Write(NamedTuple):
    """A change in a `function`. Its `guards` include those around the calls of that function."""

    function: Function
    use: Use
    guards: Guards


class Usage:
    """The uses of one name. Only the sources that contain it are parsed, which saves most of a large package."""

    def __init__(self, program: Program, name: str, stand_in: str) -> None:
        words = [name.strip("'").encode()]
        if stand_in == ANY_ATTRIBUTE:
            words += b"setattr", b"globals()", b"vars(", b"__dict__"
        texts = (text for text in program.sources if any(word in text for word in words))
        self._name = name
        self._body = program.body
        self._functions = [function for text in texts for function in functions_of(text)]
        self._functions += filter(None, [self._body])
        self._by_name: dict[str, list[Function]] = {}
        for function in self._functions:
            for known in function.names:
                self._by_name.setdefault(known, []).append(function)
        self._uses = {function: _uses_of(function, name) for function in self._functions}
        if stand_in:
            with_stand_in = self._given(name) if stand_in == ANY_ARGUMENT else self._functions
            for function in with_stand_in:
                self._uses[function] += _uses_of(function, stand_in)
        self.writes = [
            Write(function, use, use.context.guards | self._guards_around(function))
            for function, uses in self._uses.items()
            for use in uses
            if use.action in WRITES
        ]
        writers = [write.function for write in self.writes]
        self._running = self._with_callees([*filter(None, [self._body]), *writers])
        self._proofs: dict[bool, Proof] = {}

    def _callees(self, function: Function) -> list[Function]:
        return [callee for name in function.mentions for callee in self._by_name.get(name, ())]

    def _callers(self, function: Function) -> list[Function]:
        return [
            other for other in self._functions if other is not function and function.names & other.mentions
        ]

    def _with_callees(self, functions: Iterable[Function]) -> set[Function]:
        found = set(functions)
        waiting = list(found)
        while waiting:
            new = set(self._callees(waiting.pop())) - found
            found |= new
            waiting += new
        return found

    def _given(self, name: str) -> set[Function]:
        """Return the functions that may get the object as an argument, or whose default value it is."""
        users = (function for function, uses in self._uses.items() if uses)
        return {*self._by_name.get(name, ()), *(callee for user in users for callee in self._callees(user))}

    def _guards_around(self, function: Function) -> Guards:
        guards = Guards()
        called = [function]
        for callee in called:  # the list grows during the loop
            for caller in self._callers(callee):
                for use in caller.uses:
                    if use.names & callee.names:
                        guards |= use.context.guards
                if caller not in called:
                    called.append(caller)
        return guards

    def _all(self, *actions: Action, among: Iterable[Function] | None = None) -> list[Use]:
        functions = self._functions if among is None else among
        return [use for function in functions for use in self._uses[function] if use.action in actions]

    @functools.cached_property
    def is_reached(self) -> bool:
        """Whether the body of the loop calls a function that writes the name."""
        called = self._with_callees(filter(None, [self._body]))
        return any(write.function in called for write in self.writes)

    @functools.cached_property
    def is_read(self) -> bool:
        """Whether a function may read it, under any variable."""
        uses = (use for function in self._functions for use in function.uses)
        return any(self._name in use.names and use.action not in WRITES for use in uses)

    @functools.cached_property
    def is_passed(self) -> bool:
        """Whether a function uses the whole object, as `asdict(config)` does. That may read each of its parts."""
        return any(use.place.names[-1] == self._name for use in self._all(Action.READ, Action.SUMMARIZE))

    # -- loads -----------------------------------------------------------------------------------------

    @functools.cached_property
    def _changes(self) -> list[Write]:
        """The writes without the removals of a cache, and without the setters beside a function that fills it."""
        writes = [write for write in self.writes if write.use.action is not Action.REMOVE]
        filling = {
            write.function for write in writes if write.use.action is not Action.SET or any(write.guards)
        }
        return [write for write in writes if write.function in filling] or writes or self.writes

    def is_loaded(self, filled: Collection[str] | None = None) -> bool:
        """Return whether each write follows a test such as `if _model is None`, of a name that was then `filled`."""
        return bool(self._changes) and all(
            write.guards.empty if filled is None else write.guards.empty.intersection(filled)
            for write in self._changes
        )

    def is_reloaded(self, changed: Collection[str]) -> bool:
        """Return whether each write replaces the value after a test such as `if path != _path`, of a `changed` name."""
        is_replaced = any(write.use.action is Action.SET or write.use.empties for write in self.writes)
        is_guarded = all(write.guards.stale.intersection(changed) for write in self._changes)
        return is_replaced and is_guarded and not self._all(Action.UPDATE)

    # -- memos -----------------------------------------------------------------------------------------

    @functools.cached_property
    def is_memo(self) -> bool:
        """Whether each write adds an entry that its function has not found, and only that entry is then used."""
        entries = [write for write in self._changes if not self._begins_memo(write)]
        if not entries or any(ask.context.is_shown for ask in self._all(Action.ASK, among=self._running)):
            return False
        if all(write.use.context.is_beside_message for write in entries) and not self._all(Action.READ):
            return all(self._all(Action.ASK, among=[write.function]) for write in entries)
        is_used = any(use.place.keys and not use.context.is_in_test for use in self._all(Action.READ))
        return is_used and all(map(self._fills_entry, entries))

    def _begins_memo(self, write: Write) -> bool:
        """Return whether this write creates the dict itself, or an inner one."""
        is_dict = isinstance(write.use.value, ast.Dict) and not write.use.value.keys
        return is_dict or (write.use.action is Action.SET and bool(write.guards.empty & write.use.names))

    def _fills_entry(self, write: Write) -> bool:
        function, use = write.function, write.use
        if use.action in (Action.APPEND, Action.SET) and not use.place.keys:
            return bool(self._all(Action.ASK_LENGTH, among=[function]))
        callers = self._callers(function)
        near = {function, *callers, *(callee for caller in callers for callee in self._callees(caller))}
        is_stored = use.action in (Action.STORE, Action.SET) and not _is_blank(use.value)
        is_asked = bool(self._all(Action.ASK, among=near))
        return is_stored and is_asked and not (_needs_old_entry(write) or self._is_summarized)

    @functools.cached_property
    def _is_summarized(self) -> bool:
        """Whether the other entries matter, as in `ids[word] = len(ids)`. A cache may count them to remove some."""
        keeping = (function for function in self._running if not self._all(Action.REMOVE, among=[function]))
        return any(
            not (use.context.is_in_test or use.place.keys)
            for use in self._all(Action.SUMMARIZE, among=keeping)
        )

    # -- parameters ------------------------------------------------------------------------------------

    def set_first(self, *, is_entry: bool = False) -> Proof:
        """Follow the calls from the body. With `is_entry`, an assignment under a varying key sets the value too."""
        if is_entry in self._proofs:
            return self._proofs[is_entry]
        writers = {write.function for write in self.writes}
        entries = list(filter(None, [self._body]))
        if not self.is_reached:  # the call has another name, or passes a library
            roots = (function for function in self._functions if not self._callers(function))
            entries = [root for root in roots if writers & self._with_callees([root])] or list(writers)
        proof = self._proofs[is_entry] = Proof(self._uses, self._by_name, is_entry=is_entry)
        for entry in entries:
            proof.call(entry, is_set=False)
        return proof


class Proof:
    """Whether each call sets a value before it uses it.

    Attributes
    ----------
    uses_old
        Whether a line may use what an earlier call has left.
    uses_new
        Whether a line reads what its own call has set.
    is_certain
        Whether some function sets it on each of its ways.
    """

    def __init__(
        self, uses: dict[Function, list[Use]], by_name: dict[str, list[Function]], *, is_entry: bool
    ) -> None:
        self.uses_old = self.uses_new = self.is_certain = False
        self._uses = {id(use) for own in uses.values() for use in own}
        self._by_name = by_name
        self._setting = {Action.SET, Action.STORE} if is_entry else {Action.SET}
        self._results: dict[tuple[Function, bool], bool] = {}

    def call(self, function: Function, is_set: bool) -> bool:
        """Return whether the value is set after the call."""
        if (function, is_set) not in self._results:
            self._results[function, is_set] = is_set  # for a recursive call
            returns: list[bool] = []
            end = self._follow(function.steps, is_set, returns)
            self._results[function, is_set] = end and all(returns)
            self.is_certain |= self._results[function, is_set] and not is_set
        return self._results[function, is_set]

    def _follow(self, steps: list[Step], is_set: bool, returns: list[bool]) -> bool:
        for step in steps:
            if isinstance(step, Branches):
                ends = [self._follow(way, is_set, returns) for way in step.ways]
                is_set = all(ends)
            elif isinstance(step, Use):
                is_set = self._use(step, is_set)
            else:
                returns.append(is_set or isinstance(step, ast.Raise))
                return True  # no later line follows this way
        return is_set

    def _use(self, use: Use, is_set: bool) -> bool:
        if id(use) not in self._uses:
            names = () if use.action in WRITES else use.place.names[-1:]
            ends = [self.call(callee, is_set) for name in names for callee in self._by_name.get(name, ())]
            return all(ends) if ends else is_set
        if use.action in self._setting or use.empties:
            return True
        self.uses_old |= not (is_set or use.context.only_creates)
        self.uses_new |= is_set and use.action not in WRITES
        return is_set


@functools.lru_cache(maxsize=2000)
def _usage(program: Program, name: str, stand_in: str) -> Usage:
    return Usage(program, name, stand_in)


def _uses_of(function: Function, name: str) -> list[Use]:
    """`args.rate` is another object than `config.rate`, unless the function also writes through that variable."""
    uses = [use for use in function.uses if name in use.names]
    if name == ANY_ARGUMENT:
        uses = [use for use in uses if use.place.names == (name,)]
    roots = {"", "self", "cls", *(use.place.root for use in uses if use.action in WRITES)}
    return [use for use in uses if use.place.root in roots]


def _is_blank(value: ast.expr | None) -> bool:
    """Return whether a stored value only marks its key, or begins a group."""
    match value:
        case ast.Constant() | ast.List([]) | ast.Call(ast.Name("list" | "set"), []):
            return True
    return False


def _needs_old_entry(write: Write) -> bool:
    """Return whether the function adds to the entry, or keeps the best value for each key."""
    use, variables = write.use, write.function.locals
    if use.value is None:
        return False
    keys = list(map(ast.dump, use.place.keys))

    def has_entry(node: ast.AST) -> bool:
        places = map(variables.place, ast.walk(node))
        return any(
            place.changed == use.place.changed and list(map(ast.dump, place.keys)) == keys for place in places
        )

    stored = set(map(ast.dump, getattr(use.value, "elts", [use.value])))
    for node in ast.walk(write.function.node):
        match node:
            case ast.Compare(left, [ast.Lt() | ast.LtE() | ast.Gt() | ast.GtE()], [right]):
                if stored & {ast.dump(left), ast.dump(right)} and has_entry(node):
                    return True
    return has_entry(use.value)
