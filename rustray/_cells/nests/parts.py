"""Adds the executions of a nest to its record. Nothing here does I/O."""

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from rustray._base.model.previews import MAX_DRAWN, Preview
from rustray._base.model.runs import CellPart, Run, RunDetails, RunningInput
from rustray._maps.preview.cells import cells_of, input_name
from rustray._maps.preview.collector import WORK_STEPS
from rustray._maps.preview.sampling import MAX_SAMPLES, level_of, thinned
from rustray._maps.progress import MAX_NOTES
from rustray._maps.tracker import OUTPUT_CHARS


class Part(NamedTuple):
    """One execution, with its outer variables."""

    run: Run
    details: RunDetails
    outer: Mapping[str, object]

    def named(self, source: str) -> str:
        """Put the outer variables before the name of an input."""
        return f"{input_name(cells_of(self.outer), 0)} {source}" if source and self.outer else source


class NestRecord(NamedTuple):
    """A nest with its executions so far. A failed execution ends its cell, so only the latest one has errors."""

    run: Run
    details: RunDetails = RunDetails()
    preview: Preview = Preview()

    def with_counts(self, part: Part) -> NestRecord:
        """Add all of a part but its preview. This is quick. The result has no total, because its cell may continue."""
        earlier, (run, details, _outer) = self.run, part
        own = run.usage
        own = own._replace(peak_input=part.named(own.peak_input), longest_input=part.named(own.longest_input))
        slower = max(earlier.usage, own, key=lambda usage: usage.longest_s)
        larger = max(earlier.usage, own, key=lambda usage: usage.work_s)  # medians cannot be added
        usage = earlier.usage.plus(own)._replace(
            usual_s=larger.usual_s,
            longest_s=slower.longest_s,
            longest_input=slower.longest_input,
            work_s=earlier.usage.work_s + own.work_s,
            workers=max(earlier.usage.workers, own.workers),
        )
        running = [
            RunningInput(earlier.done + element, part.named(name), started + self._start_of(part), line)
            for element, name, started, line in details.running
        ]
        return self._replace(
            run=run._replace(
                id=earlier.id,
                started=earlier.started,
                total=None,
                done=earlier.done + run.done,
                remaining_s=None,
                usage=usage,
                part=CellPart(number=run.part.number),
            ),
            details=details._replace(
                failures=[one._replace(source=part.named(one.source)) for one in details.failures],
                output=(self.details.output + details.output)[-OUTPUT_CHARS:],
                notes=list(dict.fromkeys([*self.details.notes, *details.notes]))[-MAX_NOTES:],
                running=running,
                has_curves=self.details.has_curves or details.has_curves,
            ),
        )

    def _start_of(self, part: Part) -> float:
        return max(0.0, part.run.started - self.run.started)

    def preview_with(self, part: Part) -> Preview:
        """Add the samples of a part, with its outer variables as further parameters."""
        earlier, own = self.preview, Preview.unpack(part.details.preview)
        start, first = self._start_of(part), self.run.done
        outer = cells_of(part.outer)
        samples = [
            sample._replace(
                element=first + sample.element,
                inputs={**outer, **sample.inputs},
                ended=sample.ended and round(start + sample.ended, 3),
                # With its own level, the same input would stand for each execution, until none is left.
                level=own.level + level_of(first + at) if sample.level >= own.level else sample.level,
            )
            for at, sample in enumerate(own.samples)
        ]
        work = [*earlier.work, *((start + at, self.run.usage.work_s + work_s) for at, work_s in own.work)]
        drawn = list(earlier.drawn)
        for one in own.drawn:
            drawn.append(one._replace(element=first + one.element, inputs={**outer, **one.inputs}))
        preview = own._replace(
            drawn=drawn[-MAX_DRAWN:],
            undrawn=earlier.undrawn + own.undrawn + max(0, len(drawn) - MAX_DRAWN),
            samples=[*earlier.samples, *samples],
            not_finite=Counter(earlier.not_finite) + Counter(own.not_finite),
            is_thinned=earlier.is_thinned or own.is_thinned,
            is_partial=earlier.is_partial or own.is_partial,
            level=max(earlier.level, own.level),
            lacks_cached=earlier.lacks_cached or own.lacks_cached,
            work=work[:: 1 + len(work) // (10 * WORK_STEPS)],
        )
        return thinned(preview, MAX_SAMPLES)

    def plus(self, part: Part) -> NestRecord:
        return self.with_counts(part)._replace(preview=self.preview_with(part))
