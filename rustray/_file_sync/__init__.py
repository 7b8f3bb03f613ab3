"""Syncs a driver's modules and small files to machines that do not share its folders.

```
  driver ── changed files ──▶ file server ── changed files ──▶ the copy of a node ◀── tasks read and write
         ◀─ written files ───        ◀─ written files ───
```

The file server is a detached actor, so tasks get their files while the driver is disconnected, and written files wait
for it.

1. Each task carries the `ProjectState` of its submitter. Before the task starts, the copy is at least that new.
2. A worker sends written files to the file server before its result. The notice `FilesWritten` informs the submitters.
3. The driver replaces or deletes a file only if the task has started from exactly this content.
4. Nothing is sent until a worker needs a copy. A worker uses a folder itself if it can prove that it is shared.
5. A copy never gets back a version that was written in it. Its own file is at least as new, and may still be open.
6. A delivered version is never delivered again, and an undelivered version is never removed: see `receipts.py`.
7. The files that a map has written are an exception to rule 1 for its own tasks: see `ProjectFileServer.changes`.

Read `program.py` for the driver's side, and `worker.py` and then `copies.py` for the node's side.
`folders.py`, `outer_files.py` and `privacy.py` decide which files are sent. `unsent.py` warns of the others.

On Ray and Dask, the file server is in the driver, and each program has its own copies: see
`_engines/driver_service.py` and `_engines/programs.py`.
"""
