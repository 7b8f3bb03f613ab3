"""Accelerate: its state says "process 0 of 1", and must not reach the ranks of a workspace.

`TrainingArguments` of transformers contain this state. With a copy of it, each rank would train alone on all the data.
"""

from __future__ import annotations

from rustray._integrations import NotSendable, Reduced, Reducer, class_name, receiving_ranks

_STATES = "accelerate.state.AcceleratorState", "accelerate.state.PartialState"


def find_reducer(kind: type) -> Reducer | None:
    return _reduce_state if class_name(kind) in _STATES else None


def _reduce_state(state: object) -> Reduced:
    if receiving_ranks.get() > 1:
        raise NotSendable(
            "Accelerate's state describes the process that has created it, so each rank would train alone. Create "
            "this object, such as TrainingArguments or an Accelerator, in the workspace."
        )
    return state.__reduce_ex__(5)
