"""With OMP_PROC_BIND, OpenMP binds the thread that loads it to one core. Child processes would inherit this core."""

import contextlib
import os

BINDING_VARIABLES = frozenset(("OMP_PROC_BIND", "OMP_PLACES", "GOMP_CPU_AFFINITY", "KMP_AFFINITY"))


def binds(name: str, value: str | None) -> bool:
    """Return whether a variable binds threads. Workers ignore it, because all would choose the same first core."""
    return name in BINDING_VARIABLES and value not in ("disabled", "none", "false")


def allowed_cpus() -> set[int]:
    """Return the CPUs of this process, including all places of OpenMP. Only Linux has this information."""
    cpus = os.sched_getaffinity(0)
    if not BINDING_VARIABLES.isdisjoint(os.environ):
        import ctypes

        from threadpoolctl import ThreadpoolController

        for controller in ThreadpoolController().select(user_api="openmp").lib_controllers:
            library = controller.dynlib
            with contextlib.suppress(AttributeError):  # places need OpenMP 4.5
                for place in range(library.omp_get_num_places()):
                    numbers = (ctypes.c_int * library.omp_get_place_num_procs(place))()
                    library.omp_get_place_proc_ids(place, numbers)
                    cpus.update(numbers)
    return cpus


def unbind(pid: int) -> None:
    """Let a new child process use all `allowed_cpus`."""
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(pid, allowed_cpus())
