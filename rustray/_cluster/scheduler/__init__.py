"""Decides which client gets a lease on which node, with a multi-level feedback queue. It does no I/O.

Start with `core.Scheduler.step`, which receives `events` and returns actions. `ledger` and `ledger_entries` contain
the state. `dispatch` grants free resources, and `reclaim` and `preemption` take them back.
"""
