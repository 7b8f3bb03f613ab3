"""All rows, in the order of the page."""

from benchmarks.rows import calls, cells, clusters, examples, loops, maps

GROUPS = [calls.GROUP, maps.GROUP, cells.GROUP, loops.GROUP, *clusters.GROUPS, examples.GROUP]
ROWS = [row for group in GROUPS for row in group.rows]
