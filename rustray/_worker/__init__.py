"""The worker process: it runs tasks or hosts an actor, and sends results and output to the submitters.

Start with `process`, which contains the main loop. `channel` receives the tasks, `executor` runs one task, and `actor`
runs the calls of an actor.
"""
