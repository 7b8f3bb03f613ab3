"""Finds the values that a map need not compute. The package `history` saves the values that it computes.

Both sources, the cache and the earlier runs, store the same records, and check their files in the same way.

- The cache needs the same code, variables, input and random stream. In a case of doubt, it computes the value again.
- `resume` accepts an edit of the code that can be a repair (`history.repairs`). It searches the unfinished runs of
  the function or cell. In a case of doubt, it raises ResumeError, so that the user decides and no value is lost.
- `resume=results` matches the given results by their inputs, and checks nothing else. It is for a fix that changes a
  variable, such as a higher limit of iterations.
"""

from __future__ import annotations

import functools
import os
import shlex
from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from hashlib import sha256
from typing import Any, TypeVar

from rustray._base.errors import OptionError, ResumeError
from rustray._base.model.options import TaskOptions
from rustray._integrations.ipykernel import is_interactive
from rustray._runtime.cache.comparison import (
    GENERATOR,
    differences,
    differing,
    differs_only_inside,
    fewest_names,
    group_of,
    listed,
)
from rustray._runtime.cache.entries import MapCache, SavedElement
from rustray._runtime.cache.events import observations
from rustray._runtime.cache.fingerprints import IGNORE_PART, KEY_BYTES, Fingerprint, Key, Subject
from rustray._runtime.cache.ignoring import changes_to_itself, check_names, option_text
from rustray._runtime.cache.manifests import Continued, Manifests
from rustray._runtime.cache.run_files import Look
from rustray._runtime.cache.stamps import Paths, Stamps, Use
from rustray._runtime.cache.texts import each_string
from rustray._runtime.cache.verdicts import SAME, Evidence, State, Verdict
from rustray._runtime.client.notebook_identity import notebook_id
from rustray._runtime.client.program_identity import PROCESS_ID, this_program
from rustray._runtime.maps.driver.describer import ChunkInputs, Describer, Send
from rustray._runtime.maps.driver.inputs import MAX_CHUNK, InputChunk
from rustray._runtime.maps.driver.options import Resume
from rustray._runtime.maps.driver.resumed import ResumedValues
from rustray._runtime.maps.file_access import FileAccess
from rustray._runtime.maps.history.cache import NOT_SAVED, noting
from rustray._runtime.maps.history.messages import Identity, NewHashes, WatchedFiles
from rustray._runtime.maps.history.repairs import Attempt, can_be_repair
from rustray._runtime.maps.history.resume import Candidate, EarlierRuns, StoreAccess, has_same_code
from rustray._runtime.maps.history.scripts import is_script, this_script
from rustray._runtime.maps.history.segments import addresses_of, input_id
from rustray._runtime.maps.random_numbers import Splitter
from rustray._runtime.maps.records import Chunk, Item, KeptInputs, Origin, Outcome, Piece, Status, encode
from rustray._runtime.maps.saved import with_identities
from rustray._runtime.maps.state import MISSING, MapState
from rustray._storage.durable.runs import RunStore, Signature

T = TypeVar("T")
CACHED_CHUNK = 2000
"""Looking for this many inputs in the cache takes about 25 ms."""
NO_RUN = "There is no failed or stopped run to resume."
NOT_RECORDED = "The decision about the earlier run is not saved"
UNKNOWN_NOTEBOOK = (
    "The file of this notebook is unknown, so another kernel can resume a run only in the same working directory, and "
    "with identical code or the same --name (for rustray.map: name=)."
)
UNKEPT_INPUTS = (
    "Not from the earlier results: they do not keep the large inputs of an iterator, so their values cannot be "
    "matched. Use resume=True, or give both maps a list."
)
LIBRARY_OBJECT = (
    " A library's object may contain a random name, a time or a counter. If you have not changed it, create it in the "
    "cached {}."
)
UNSEEN = (
    "Compiled code or a program has read files that RustRay cannot see. If they may change, name them in {}."
)


def in_store(store: StoreAccess, function: Callable[..., T], *args: object) -> T:
    """Call a function on the machine that has the runs, and so also the cache."""
    return store(functools.partial(_without_runs, functools.partial(function, *args)))


def _without_runs(function: Callable[[], T], _runs: RunStore) -> T:
    return function()


class Reuse:
    """The look-up of saved values for one `MapRun`. It also gives the owner the hashes under which it saves new values.

    Parameters
    ----------
    store
        Calls a function on the machine that stores the runs and the cache.
    series
        The name under which all attempts of this function or cell are stored there.
    can_defer_hashing
        Whether the variables and the inputs stay as they are until the map's end. Then a quick map is never hashed.
    calls_service
        Whether a repeated call may cost money, as in an async map or with a rate limit.

    Attributes
    ----------
    describe
        The function that hashes an input as soon as it is read. None if hashing can wait.
    """

    def __init__(
        self,
        subject: Subject,
        options: TaskOptions,
        state: MapState,
        splitter: Splitter,
        *,
        resume: Resume,
        access: FileAccess,
        store: StoreAccess,
        series: str,
        is_copy: bool,
        is_blocking: bool,
        can_defer_hashing: bool,
        calls_service: bool,
    ) -> None:
        self.subject = subject
        self._state = state
        self._splitter = splitter
        self._access = access
        self._store = store
        self._folder = os.getcwd()
        self._is_forced = resume == "force"
        self._fingerprint = functools.cache(lambda: Fingerprint(subject, options, splitter.seeds))
        self._uses_runs = resume is True or self._is_forced
        self._runs = EarlierRuns(store, series)
        # The run time of a call of a service says nothing about its price. Only a blocking map saves at SIGTERM.
        self._is_requested = self._uses_runs or calls_service
        self._is_urgent = calls_service or (self._uses_runs and not is_blocking)
        self._is_copy = is_copy
        self._is_identified = False
        self._describer = Describer(snapshot_s=state.elapsed_s)
        self._is_cell = bool(state.layout.outputs)
        self._explained: set[str] = set()
        self._repeats: Counter[bytes] = Counter()
        self._given: dict[bytes, list[tuple[object, float]]] = defaultdict(list)
        self._given_start = 0.0
        self._resumed = ResumedValues()
        # If an element of another map has started this one, it depends on the same files.
        self._outer = [observation.files() for observation in observations()]
        self._cache: MapCache | None = None
        self._cache_manifests = Manifests()
        self._cache_keys: dict[int, bytes] = {}  # those that the owner does not have yet
        self._continued_runs: set[str] = set()  # the ids of the runs whose random streams this map repeats
        self.chunk_size = MAX_CHUNK
        try:
            self._open(resume, uses_cache=options.cache)
        except (OptionError, ResumeError):
            splitter.undo()  # the corrected map must get the same streams
            raise
        self._describes_at_once = self._is_requested or self._cache is not None or not can_defer_hashing
        self.describe = None
        if options.cache or resume or subject.depends_on or not can_defer_hashing:
            self.describe = self._fingerprint().key

    def _open(self, resume: Resume, *, uses_cache: bool) -> None:
        """Find the sources of saved values. Raises OptionError and ResumeError."""
        notes = self._state.notes
        refusal = SAME
        is_running = False
        if self._uses_runs:
            with noting(notes, "Nothing is resumed"):
                is_running = self._is_still_running()
                if not is_running:
                    # This may change the seeds, on which the keys of the cache depend.
                    refusal = self._continue_generators()
        if is_running:
            name = self._state.layout.name
            raise ResumeError(
                f"{name} was not resumed, because its earlier attempt is still running. To follow it and get its "
                f"values, run %rustray attach. To stop it, then run %rustray cancel {shlex.quote(name)}."
            )
        if uses_cache:
            with noting(notes, "The cache is not used"):
                self._open_cache()
        if isinstance(resume, MapState):
            self._open_given(resume)
        elif self._uses_runs:
            with noting(notes, "Nothing is resumed"):
                refusal = self._open_runs(refusal)
        if self.subject.ignore.names:
            check_names(self._fingerprint(), self._state.layout.name)
        if refusal is not SAME:
            self._refuse_run(refusal)

    def _is_still_running(self) -> bool:
        """Return whether this notebook computes the same map already. Each element would then run twice."""
        if not (notebook := notebook_id()):
            return False
        for stored in self._runs.running(notebook):
            # A kernel may start one function several times in the background, each time for other inputs.
            if stored.state.driver == PROCESS_ID and not self._is_cell:
                continue
            signature = stored.state.signature
            if (
                signature is None
                or self._fingerprint().compare(signature.variables).state is not State.CHANGED
            ):
                return True
        return False

    def _continue_generators(self) -> Verdict:
        """Repeat the random streams of an unfinished run, if the generators are exactly as that run has left them.

        A map draws its seeds from the user's generators. So a second attempt would get other seeds, and could keep no
        value. The streams are repeated only after an edit of the code. Otherwise the map may be the next replicate in a
        loop, which needs new numbers. Return the refusal in that case, and otherwise `SAME`.
        """
        if not self._splitter.seeds:
            return SAME
        own = self._signature()
        compare = self._fingerprint().compare
        unfinished = self._runs.unfinished(own)
        for run_id, earlier in unfinished.items():
            if compare(earlier.variables).state is not State.CHANGED:
                # The user has created the generators again.
                return SAME
            if run_id in this_script.used_runs or not self._splitter.is_as_left_by(earlier.seeds):
                continue
            others = {
                part: digest for part, digest in earlier.variables.items() if not part.startswith(GENERATOR)
            }
            if compare(others).state is State.CHANGED:
                continue
            if has_same_code(earlier, own):
                cause = f"{compare(earlier.variables).cause}, because that run has drawn from it"
                return Verdict(
                    State.CHANGED, f"{cause}. To keep the saved values, create the generator again first"
                )
            self._splitter.repeat_streams(earlier.seeds)
            self._continued_runs = {key for key, other in unfinished.items() if other.seeds == earlier.seeds}
            self._fingerprint.cache_clear()
            return SAME
        return SAME

    def note_success(self) -> None:
        """Mark the resumed values and streams as used. The next map may be a replicate, which needs its own."""
        this_script.used_runs |= self._continued_runs
        if self._cache is None:  # with the cache, the user expects the same values
            self._runs.note_success()

    def _open_cache(self) -> None:
        fingerprint = self._fingerprint()
        cache = in_store(self._store, MapCache.here, self.subject.name, fingerprint.digest, fingerprint.parts)
        before = in_store(self._store, cache.earlier_parts)
        if fingerprint.doubt:
            names = fingerprint.unhashed
            if names and before:  # a first local call may have made other changes too
                names = fewest_names([*names, *changes_to_itself(before, fingerprint)])
            advice = self._ignore_advice("If the values do not depend on this", names)
            self._state.notes[f"The cache is not used: {fingerprint.doubt}.{advice}"] = None
            return
        if before and before != fingerprint.parts:
            self._state.notes[f"Not from the cache: {self._reason_for_miss(before)}"] = None
        self._cache = cache
        # The lambda must not refer to `self`. That cycle would keep the variables until the next garbage collection.
        store = self._store
        self._cache_manifests = Manifests(lambda keys: in_store(store, cache.load_manifests, keys))
        self.chunk_size = CACHED_CHUNK

    def _reason_for_miss(self, before: dict[str, bytes]) -> str:
        fingerprint = self._fingerprint()
        if before.get(IGNORE_PART, fingerprint.parts[IGNORE_PART]) != fingerprint.parts[IGNORE_PART]:
            return f"{IGNORE_PART} has changed."
        names = changes_to_itself(before, fingerprint)
        advice = self._ignore_advice("If your module only keeps caches or counters there", names)
        return f"{listed(differences(before, fingerprint.parts))}.{advice or self._library_advice(before)}"

    def _library_advice(self, before: dict[str, bytes]) -> str:
        """Return the advice for a miss whose only reasons are inside the objects of libraries, or ""."""
        now = self._fingerprint().parts
        parts = differing(before, now)
        if parts and all(differs_only_inside(before.get(part, b""), now.get(part, b"")) for part in parts):
            return LIBRARY_OBJECT.format("cell" if self._is_cell else "function")
        return ""

    def _ignore_advice(self, condition: str, names: Sequence[str]) -> str:
        if not names:
            return ""
        option = option_text(dict.fromkeys([*self.subject.ignore.names, *names]), is_cell=self._is_cell)
        return f" {condition}, use {option}."

    def _open_runs(self, of_generators: Verdict) -> Verdict:
        """Read the earlier runs. Return why none can be used, or `SAME`.

        `of_generators` is the result of `_continue_generators`. It is preferred, because its advice is more specific.
        """
        refusal = self._runs.open(self._signature(), self._fingerprint().compare, is_forced=self._is_forced)
        if self._runs.has_earlier:
            return SAME
        if of_generators is not SAME:
            return of_generators
        if refusal is SAME:
            hint = self._runs.other_notebooks_hint(self.subject.name)
            if self._runs.has_strangers:
                hint = f" {UNKNOWN_NOTEBOOK}"
            self._state.notes[NO_RUN + hint] = None
        return refusal

    def _refuse_run(self, refusal: Verdict) -> None:
        """Report that the saved run is not used. An interactive cell stops, so that the user can add `--ignore`."""
        reason = (
            f"{refusal.cause}.{self._ignore_advice('If the values do not depend on this', refusal.names)}"
        )
        # A function call or a batch notebook may be in a loop over parameters, which must continue.
        if self._is_cell and self._runs.is_latest_unfinished and is_interactive():
            raise ResumeError(
                f"{self._state.layout.name} was not resumed, and its saved values are kept: {reason} "
                "To compute all values again, run the cell without --resume."
            )
        self._state.notes[f"Not from the earlier run: {reason}"] = None

    def _open_given(self, earlier: MapState) -> None:
        self._given_start = earlier.started
        for index in reversed(range(len(earlier.values))):
            if earlier.values[index] is not MISSING:
                name = self._given_name(earlier.inputs[index])
                self._given[name].append((earlier.value(index), earlier.seconds[index]))

    def _given_name(self, shown: object) -> bytes:
        return input_id(self._fingerprint().key_of_value(shown).name)

    @property
    def has_earlier_values(self) -> bool:
        """Whether `resume` has found saved values. Only then can `chunk` raise ResumeError."""
        return self._runs.has_earlier

    def chunk(self, indices: range, read: InputChunk) -> Chunk:
        """Return the chunk for the next inputs, with the values that are known. Raises ResumeError."""
        inputs = self._add_inputs(indices, read)
        if self._cache or self._runs.has_earlier or self._given:
            chunk = self._without_known(inputs, read)
            if indices.stop == self._state.layout.expected:
                self._note_resumed()
        else:
            chunk = Chunk(read.labels, [], indices, read.items, read.is_plain)
            self._describer.add(inputs, {})

        def send_with_chunk(description: NewHashes) -> bool:
            chunk.description = description
            return False

        if self._describes_at_once:
            self._describer.send(self._completing(send_with_chunk))
        return chunk

    def _without_known(self, inputs: ChunkInputs, read: InputChunk) -> Chunk:
        """Return the chunk without the inputs that have a value: from the cache, or else from an earlier run."""
        indices = inputs.indices
        keys = inputs.keys_of(indices)
        if not inputs.is_numeric:
            inputs.keys = keys
        addresses = dict(
            zip(indices, addresses_of(inputs.streams, indices, [key.name for key in keys]), strict=True)
        )
        cached: dict[int, SavedElement] = {}
        if self._cache is not None:
            with noting(self._state.notes, "The cache is not used"):
                cached = self._from_cache(self._cache, self._cache_addresses(inputs, keys, addresses), keys)
        known = self._pieces(Origin.CACHE, cached, inputs)
        earlier: dict[int, SavedElement] = {}
        if self._runs.has_earlier:
            self._runs.discard(cached, addresses)
            missing = {index: addresses[index] for index in indices if index not in cached}
            by_index = dict(zip(indices, keys, strict=True))
            for origin, records in self._from_runs(missing, by_index, inputs.streams).items():
                known += self._pieces(origin, records, inputs)
                earlier |= records
        self._describer.add(inputs, cached | earlier)
        if self._given:
            if read.unkept:  # different inputs may have the same description
                self._state.notes[UNKEPT_INPUTS] = None
            earlier = self._from_given(indices, KeptInputs(read.shown), skipped={*cached, *read.unkept})
            known += self._pieces(Origin.RESUMED, earlier, inputs)
        if known and (ignored := self.subject.ignore.names):
            quoted = ", ".join(f"`{name}`" for name in ignored)
            self._state.notes[f"Saved values are used without comparing {quoted}."] = None
        rest = [index for index in indices if index not in cached and index not in earlier]
        items = [read.items[index - indices.start] for index in rest]
        if self._cache is not None:
            # Each look-up reads most blocks of the table. While all inputs are found, no worker waits for a larger one.
            self.chunk_size = CACHED_CHUNK if rest else min(4 * self.chunk_size, MAX_CHUNK)
        return Chunk(read.labels, known, rest, items, read.is_plain)

    def _add_inputs(self, indices: range, read: InputChunk) -> ChunkInputs:
        seeds = list(self._splitter.seeds.values())
        streams = b""
        if seeds or self.subject.values.get("the seed") is not None:
            streams = sha256(ascii(seeds).encode()).digest()
        inputs = ChunkInputs(indices, streams, () if read.keys else read.values, read.keys, self._fingerprint)
        if self.subject.depends_on:  # even a number may have files
            inputs.keys = inputs.keys_of(indices)
        if self._outer and not inputs.is_numeric:
            self._name_for_outer(self._paths_in(inputs.keys_of(indices)))
        return inputs

    def _cache_addresses(
        self, inputs: ChunkInputs, keys: list[Key], of_runs: dict[int, bytes]
    ) -> dict[int, bytes]:
        """Return the addresses of the inputs in the cache. Most often, they are the same as in a run."""
        streams = inputs.streams
        # A package may have an unseeded generator for its own use, as SymPy has.
        if ignored := self._fingerprint().ignored_generators:
            seeds = [seed for generator, seed in self._splitter.seeds.items() if generator not in ignored]
            streams = ascii(seeds).encode()
        elif not any(key.cache_name for key in keys):
            return of_runs
        names = [key.cache_name or key.name for key in keys]
        return dict(zip(inputs.indices, addresses_of(streams, inputs.indices, names), strict=True))

    def _from_cache(
        self, cache: MapCache, addresses: dict[int, bytes], keys: list[Key]
    ) -> dict[int, SavedElement]:
        """Return the valid cached records by index. Keep the keys of the misses, for the owner to save them."""
        wanted = {}
        for (index, address), key in zip(addresses.items(), keys, strict=True):
            if key.doubt:
                self._state.notes[f"{NOT_SAVED}: {key.doubt}."] = None
                continue
            # Equal inputs have their own results, in their order, as the repeated runs of a simulation do.
            address += key.code
            repeats = self._repeats[address] = self._repeats.get(address, 0) + 1
            wanted[index] = sha256(b"%s %d %s" % (cache.digest, repeats, address)).digest()[:KEY_BYTES]
        records = in_store(self._store, cache.load, wanted)
        verdicts = self._verdicts(
            self._cache_manifests, keys, [record.files for record in records.values()], with_code=True
        )
        for index, verdict in zip(list(records), verdicts, strict=True):
            if verdict is SAME:
                del wanted[index]
                self._note_lost_rows(self._cache_manifests, records[index])
            else:
                del records[index]
                self._note("the cache", verdict)
        self._cache_keys |= wanted
        return records

    def _note_lost_rows(self, manifests: Manifests, cached: SavedElement) -> None:
        if (
            cached.files.stamps
            and "rows" not in self._explained
            and (loss := manifests.lost_rows(cached.files))
        ):
            self._explained.add("rows")
            self._state.notes[f"{loss}. Values from the cache do not restore its rows."] = None

    def _from_runs(
        self, addresses: dict[int, bytes], keys: dict[int, Key], streams: bytes
    ) -> dict[Origin, dict[int, SavedElement]]:
        """Return the records that resume keeps. Raises ResumeError if only the user can decide about a value."""
        runs = self._runs
        judge = functools.partial(self._verdicts, runs.manifests, list(keys.values()))
        kept = {}
        for index, candidate in runs.take(addresses, keys, judge).items():
            verdict = candidate.verdict
            user_decides = self._is_forced or not candidate.needs_same_code
            if verdict.state is State.SAME or (verdict.state is State.IN_DOUBT and user_decides):
                kept[index] = candidate
            else:
                self._note("the earlier run", verdict)
        with noting(self._state.notes, "Nothing is resumed"):
            if (reason := runs.reason_for_miss(addresses, keys, streams)) is not SAME:
                self._note("the earlier run", reason)
        self._require_force(kept, keys)
        records: dict[Origin, dict[int, SavedElement]] = defaultdict(dict)
        for index, candidate in kept.items():
            records[candidate.origin][index] = candidate.record
            stored = candidate.source.stored
            self._resumed.add(stored.run.started, is_earlier_code=candidate.origin is Origin.EARLIER)
            if candidate.source.is_cached:
                self._note_lost_rows(runs.manifests, candidate.record)
        return records

    def _require_force(self, kept: dict[int, Candidate], keys: dict[int, Key]) -> None:
        """Raise ResumeError if there are objections to these values, unless the map has "force"."""
        objections: dict[str, str] = {}
        sources = set()
        for candidate in kept.values():
            if of_value := self._objections(candidate):
                objections |= of_value
                sources.add(candidate.source)
        if not objections:
            return
        if self._is_forced:
            self._resumed.overridden |= dict.fromkeys(objections)
            with noting(self._state.notes, NOT_RECORDED):
                self._runs.accept_edits(kept, keys)
            return
        with noting(self._state.notes, NOT_RECORDED):
            self._runs.refuse(sources, keys.values())
        option, force = ("--resume", "--resume force") if self._is_cell else ("resume", 'resume="force"')
        advice = "".join(dict.fromkeys(objections.values()))
        raise ResumeError(
            f"{self._state.layout.name} was not resumed, because its saved values may be outdated: "
            f"{listed(list(objections))}. To keep them, use {force}. "
            f"To compute all values again, run it once without {option}.{advice}"
        )

    def _objections(self, candidate: Candidate) -> dict[str, str]:
        """Return the reasons why a value needs "force", each with its further advice for the error."""
        objections = {}
        verdict = candidate.verdict
        if candidate.edit:
            objections[f"the code has changed ({candidate.edit})"] = ""
        if verdict.state is State.IN_DOUBT:
            objections[verdict.cause] = self._ignore_advice(
                "If the values never depend on this", verdict.names
            )
        if not candidate.source.is_cached and (
            loss := self._runs.manifests.lost_rows(candidate.record.files)
        ):
            objections[loss] = ' "force" does not restore the rows of a file.'
        return objections

    def _note_resumed(self) -> None:
        """Report the resumed values, once their number is known. For an iterator, that is at the end of the map."""
        if self._resumed.count:
            self._state.notes[self._resumed.note(has_script_died=self._runs.has_used_orphan)] = None
            self._resumed = ResumedValues()

    @property
    def allows_repair(self) -> bool:
        """Whether the values of this map will survive an edit of the code."""
        state = self._state
        return can_be_repair(
            Attempt(
                resumes=self._uses_runs,
                keeps_errors=state.layout.keeps_errors,
                has_failed_element=bool(state.errors),
            )
        )

    def _from_given(
        self, indices: range, shown: Sequence[object], skipped: set[int]
    ) -> dict[int, SavedElement]:
        records = {}
        # The results do not record which generators an element has drawn from, so all generators move on.
        drawn = range(len(self._splitter.seeds))
        for index, given in zip(indices, shown, strict=True):
            if index not in skipped and (rows := self._given.get(self._given_name(given))):
                value, seconds = rows.pop()
                value = encode(value, f"the earlier value of element {index}")
                self._resumed.add(self._given_start)
                records[index] = SavedElement(value, seconds, Evidence({}), drawn)
        return records

    def _verdicts(
        self, manifests: Manifests, keys: list[Key], evidence: list[Evidence], *, with_code: bool = False
    ) -> list[Verdict]:
        """Compare the recorded files of saved values with the present files, as the tasks would see them."""

        def look(function: Look) -> Any:
            started: Any = self._access.start(function)
            # A cluster may have no worker yet. The elements would wait as long.
            return self._access.result(started, timeout=None)

        return manifests.verdicts(evidence, look, lambda: self._paths_in(keys), with_code=with_code)

    def _paths_in(self, keys: Iterable[Key]) -> set[str]:
        short = Paths(self._folder).short
        return {short(string) for key in keys for string in each_string(key.strings)}

    def _note(self, source: str, verdict: Verdict) -> None:
        """Tell the user why a value does not come from this source. Only the first reason is shown."""
        notes = self._state.notes
        if source not in self._explained:
            self._explained.add(source)
            note = f"Not from {source}: {verdict.cause}."
            if verdict.is_inferred:
                note += f" {self._files_advice(verdict)}"
            notes[note] = None

    def _files_advice(self, _verdict: Verdict) -> str:
        return f"To say which files count, use {self._depends_on_option}."

    @property
    def _depends_on_option(self) -> str:
        return "--depends-on" if self._is_cell else "depends_on"

    def _pieces(self, origin: Origin, records: dict[int, SavedElement], inputs: ChunkInputs) -> list[Piece]:
        if not records:
            return []
        outcome = Outcome(seconds=array("d", [record.seconds for record in records.values()]))
        for index, record in records.items():
            value = record.value
            if type(value) is Item:
                outcome.size += value.size
                (key,) = inputs.keys_of([index])
                value = with_identities(
                    value, key.identities or self._fingerprint().identities, is_saved=False
                )
            outcome.values.append(value)
            if record.files.stamps:
                self._pass_to_outer(record.files.stamps)
            if record.drawn:
                outcome.drawn[index] = record.drawn
        indices = inputs.indices if list(records) == list(inputs.indices) else list(records)
        return [Piece(indices, outcome, 0, {}, origin)]

    def _pass_to_outer(self, stamps: Stamps) -> None:
        for element in self._outer:
            element.include(stamps)

    def _name_for_outer(self, paths: Collection[str]) -> None:
        use = Use.TREE if self.subject.depends_on else Use.PASSED
        for element in self._outer:
            for path in paths:
                element.add(use, path)

    def add(self, pieces: Sequence[tuple[Piece, Outcome]]) -> None:
        """Take ended elements. An element of an outer map depends on their files too."""
        for _piece, outcome in pieces:
            if self._outer and (report := outcome.reads) is not None:
                for stamps in report.loaded, *report.own.values():
                    self._pass_to_outer(stamps)
                if report.kept is not None:
                    self._pass_to_outer(report.kept.newest)

    # -- the saved run ---------------------------------------------------------------------------------

    def describe_due(self, send: Send) -> None:
        """Call this regularly while the map runs."""
        self._describer.send_due(self._completing(send))

    def save(self, send: Send) -> None:
        """Save all finished elements, while others may still be running."""
        self._describer.send(self._completing(send), count=self._ended_count(), saves_now=True)

    def end(self, send: Send) -> None:
        """Give the owner the hashes that it still needs."""
        self._note_resumed()
        state = self._state
        send = self._completing(send)
        is_left = state.report.status is Status.LEFT
        if not self._describes_at_once and state.report.status is not Status.RUNNING:
            with noting(state.notes, "Not saved for resume"):
                if is_left:
                    self._describer.send(send)
                elif state.is_success:
                    # The inputs are hashed only if an unfinished attempt has the same variables.
                    if state.report.uses_disk and self._describer.send(send, count=0):
                        self._describer.send(send)
                elif state.done:
                    self._describer.send(send, count=self._ended_count())

    def _ended_count(self) -> int:
        """Return the index after the last ended element. Later inputs need no hashes yet."""
        return max((indices[-1] + 1 for indices in self._state.order if indices), default=0)

    def _completing(self, send: Send) -> Send:
        """Wrap `send`, so that each description also carries the map's identity, cache keys and manifests."""

        def complete(description: NewHashes) -> bool:
            if not self._is_identified:
                description.identity = self._identity()
            description.cache_keys = self._cache_keys
            description.exhausted = self._runs.exhausted()
            if any(inputs.evidence for inputs in description.inputs):
                description.continued = self._continued()
            answer = send(description)
            self._is_identified = True
            self._cache_keys = {}
            return answer

        return complete

    def _identity(self) -> Identity:
        fingerprint = self._fingerprint()
        return Identity(
            signature=self._signature(),
            cache=self._cache,
            folder=self._folder,
            strings=fingerprint.strings,
            is_declared=self.subject.depends_on is not None,
            identities=fingerprint.identities,
            resumed=list(self._runs.accepted),
            is_script=is_script(),
            is_requested=self._is_requested,
            is_urgent=self._is_urgent,
            is_copy=self._is_copy,
        )

    def _signature(self) -> Signature:
        fingerprint = self._fingerprint()
        variables = dict(fingerprint.variables)
        # The kept values also depend on the variables that only their own code has read.
        for earlier in reversed(self._runs.accepted.values()):
            variables |= {
                part: digest
                for part, digest in earlier.items()
                if part not in variables and group_of(part) not in variables
            }
        cache_key = b""
        if self._uses_runs and self._cache is not None:
            cache_key = fingerprint.digest
        return Signature(
            variables,
            fingerprint.parts,
            cache_key,
            kernel=this_program().kernel,
            is_named=self.subject.is_named,
            seeds=self._splitter.saved_seeds(),
            resumes=self._uses_runs,
        )

    def _continued(self) -> dict[bytes, Continued]:
        """Return the manifests of all reused values. A cached map has the same manifest in the cache and in its run."""
        continued = self._cache_manifests.continued.copy()
        for key, of_run in self._runs.manifests.continued.items():
            of_cache = continued.get(key, of_run)
            newest = max(of_run.manifest, of_cache.manifest, key=lambda manifest: manifest.version)
            continued[key] = Continued(newest, of_run.folders | of_cache.folders)
        return continued

    def show_files(self, files: WatchedFiles) -> None:
        """Take the files that the owner has recorded for the values."""
        self._state.watched = files.paths
        self._pass_to_outer(files.shared)
        if files.may_miss_files:
            self._state.notes[UNSEEN.format(self._depends_on_option)] = None
