"""MLflow: the active run belongs to one thread of one process. If code logs without a run, MLflow starts a new run."""

from rustray._base.system.modules import imported


def active_run_name() -> str | None:
    """Return the name of the run that this thread has started, or None."""
    mlflow = imported("mlflow")
    # The package mlflow-tracing has the same module, but no runs.
    if mlflow is None or not hasattr(mlflow, "active_run"):
        return None
    run = mlflow.active_run()
    return None if run is None else str(run.info.run_name)


def end_open_runs() -> str:
    """End the runs that a task has left open, as MLflow does when a process exits. Return a note, or "".

    Otherwise the next task would log to these runs, and its own `start_run` would fail.
    """
    name = active_run_name()
    if name is None:
        return ""
    import mlflow

    try:
        while mlflow.active_run() is not None:
            mlflow.end_run()
    except Exception as error:  # for example, the tracking server is down; the task itself has succeeded
        return f"The MLflow run {name!r} was left open in a worker, and ending it failed: {error!r}"
    return (
        f"Ended the MLflow run {name!r}, which was left open in a worker. Log inside `with mlflow.start_run():`, "
        "or keep the run open in a workspace."
    )
