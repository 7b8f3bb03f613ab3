"""The questions for `rustray.clusters.Contact.query`: see docs/reference.md. Any version may change their answers."""

from rustray._base.wire.messages.queries import (
    ClusterSamples,
    CountTasks,
    ListActors,
    ListEstimates,
    ListFunctionMetrics,
    ListHeads,
    ListJobs,
    ListLevels,
    ListLinks,
    ListNodes,
    ListObjects,
    ListTaskEvents,
    ListWaiting,
    ListWorkers,
    NodeSamples,
)

__all__ = [
    "ClusterSamples",
    "CountTasks",
    "ListActors",
    "ListEstimates",
    "ListFunctionMetrics",
    "ListHeads",
    "ListJobs",
    "ListLevels",
    "ListLinks",
    "ListNodes",
    "ListObjects",
    "ListTaskEvents",
    "ListWaiting",
    "ListWorkers",
    "NodeSamples",
]
