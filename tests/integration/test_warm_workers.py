"""Workers that are forked from a zygote with the program's packages give the same results as cold workers."""

from __future__ import annotations

import importlib.util
import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support import WAIT_S, run_program
from tests.support.notebook import Notebook

pytestmark = [pytest.mark.linux, pytest.mark.timeout(10 * WAIT_S)]

START = """
import os, sys, rustray
from tests.support import eventually
from tests.support.warm import SITE, in_new_worker, install, preloaded, wait_until_preloaded
"""
Run = Callable[[str], str]


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return lambda code: run_program(START + textwrap.dedent(code), folder=tmp_path, timeout=9 * WAIT_S)


def test_workers_are_warm_except_for_unsafe_imports(run: Run) -> None:
    output = run("""
        unsafe = dict(
            fails="raise ValueError('not here')",
            crashes="import os; os._exit(3)",
            prints="print('loaded')",
            threads="import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()",
            opens="file = open(__file__)",
            shares="import mmap; memory = mmap.mmap(-1, 8)",
            handles="import signal; signal.signal(signal.SIGUSR1, print)",
            pid="import os; PID = os.getpid()",
            secret="import uuid; TOKEN = uuid.uuid4()",
            generator="import random; rng = random.Random()",
            draws="import random; NUMBER = random.random()",
            timed="import random, time; rng = random.Random(time.time_ns())",
            plugin="import own",
        )
        install(True, **unsafe)
        install(first="", last='''
            import logging, sys, warnings
            log = logging.getLogger("last")
            log.addHandler(logging.StreamHandler(sys.stdout))
            warnings.filterwarnings("error", "old")
        ''')
        open("own.py", "w").write("open('own was imported', 'w').close()")
        import first
        for name in unsafe:
            globals()["module_" + name] = __import__(name)
        rustray.init(num_cpus=1)
        import last
        wait_until_preloaded("last")
        assert (found := eventually(lambda: preloaded("first", "own", *unsafe))) == ["first"], found
        assert not os.path.exists("own was imported")

        def use():
            import pid, prints, warnings
            last.log.warning("a line of the log")
            return pid.PID == os.getpid(), warnings.filters[0][0], os.nice(0)

        assert in_new_worker(use) == (True, "error", os.nice(0))

        @rustray.remote
        class Actor:
            def is_warm(self):
                return "first" in sys.modules

        eventually(lambda: rustray.get(Actor.remote().is_warm.remote()))
        eventually(lambda: all(rustray.map(lambda _: "first" in sys.modules, [1], max_calls=1)))
    """)
    assert output.count("loaded") == output.count("a line of the log") == 1


@pytest.mark.slow
def test_imports_see_the_variables_of_the_task(run: Run) -> None:
    run("""
        install(reads="import os; SEEN = os.getenv('COLOUR'), os.getenv('OMP_NUM_THREADS')")
        os.environ.pop("OMP_NUM_THREADS", None)
        import reads
        rustray.init(num_cpus=2)
        wait_until_preloaded("reads")

        def seen():
            import reads
            return reads.SEEN

        def sets_it():
            os.environ["COLOUR"] = "green"
            return seen()

        assert in_new_worker(sets_it) == ("green", "1")
        assert in_new_worker(seen, num_cpus=2) == (None, "2")
        assert in_new_worker(seen, runtime_env={"env_vars": {"COLOUR": "blue"}}) == ("blue", "1")
        rustray.get(rustray.remote(lambda: 1).remote())  # leaves an idle warm worker
        os.environ["COLOUR"] = "red"
        assert in_new_worker(seen) == ("red", "1")
        wait_until_preloaded("reads")
        assert in_new_worker(seen) == ("red", "1")
    """)


@pytest.mark.slow
def test_imports_see_the_settings_of_the_program(run: Run) -> None:
    pytest.importorskip("mpmath")
    run("""
        install(
            binary="import mpmath; THIRD = mpmath.mpf(1) / 3",
            decimals="import decimal; THIRD = decimal.Decimal(1) / 3",
            strict="import mpmath; mpmath.mp.prec = 20",
            base="BITS = 32",
            model="import base; BITS = base.BITS",
            user="import model",
            last="",
        )
        open("helper.py", "w").write("import base\\nbase.BITS = 64\\nimport model")
        import decimal, mpmath
        mpmath.mp.prec = 150
        import binary, decimals, helper, user, last
        rustray.init(num_cpus=1)
        wait_until_preloaded("last")
        assert in_new_worker(lambda: repr(binary.THIRD)) == repr(binary.THIRD)
        assert in_new_worker(lambda: helper.model.BITS) == 64
        with decimal.localcontext(prec=3):
            assert in_new_worker(lambda: str(decimals.THIRD)) == "0.333"

        import strict
        mpmath.mp.prec = 53
        wait_until_preloaded("strict")
        assert in_new_worker(lambda: mpmath.mp.prec) == 53
    """)


@pytest.mark.slow
def test_packages_with_random_numbers_of_numpy_are_left_to_the_workers(run: Run) -> None:
    run("""
        install(
            draws="import numpy; SEED = numpy.random.randint(2**30)",
            timed="import numpy, time; generators = [numpy.random.default_rng(time.time_ns())]",
            last="import numpy.random",
        )
        import draws, timed, last
        rustray.init(num_cpus=1)
        wait_until_preloaded("last")
        assert eventually(lambda: preloaded("draws", "timed", "last")) == ["last"]
    """)


@pytest.mark.slow
def test_upgraded_and_shadowed_packages_are_not_stale(run: Run) -> None:
    run("""
        install(library="VERSION = 1", optional="try: import extra\\nexcept ImportError: extra = None")
        import library, optional
        rustray.init(num_cpus=1)

        def versions():
            import library, optional
            return library.VERSION, optional.extra is not None

        wait_until_preloaded("optional")
        install(library="VERSION = 20")
        assert in_new_worker(versions) == (20, False)
        wait_until_preloaded("optional")
        rustray.get(rustray.remote(lambda: 1).remote())  # leaves an idle warm worker
        install(extra="")
        assert in_new_worker(versions) == (20, True)
        wait_until_preloaded("optional")
        os.mkdir("sent")
        open("sent/library.py", "w").write("VERSION = 'sent'")
        assert in_new_worker(versions, runtime_env={"py_modules": ["sent/library.py"]}) == ("sent", True)
        open("library.py", "w").write("VERSION = 'own'")
        assert in_new_worker(versions) == ("own", True)
        os.remove("library.py")
        install(last="")
        import last
        wait_until_preloaded("last")
        open("sent/optional.py", "w").write("extra = None")
        sys.path.insert(0, os.path.abspath("sent"))
        assert in_new_worker(versions) == ("sent", False)
    """)


@pytest.mark.slow
def test_other_nodes_are_warm_until_the_job_ends_even_if_an_import_hangs(run: Run) -> None:
    run("""
        import psutil
        from rustray.testing import Cluster
        install(True, hangs="import time; open('hanging', 'w').close(); time.sleep(3600)")
        install(first="")
        import first

        with Cluster(nodes=1, num_cpus=0) as cluster:
            node = psutil.Process(cluster.add_node(num_cpus=1).pid)
            rustray.init(cluster.address)
            wait_until_preloaded("first")
            import hangs
            eventually(lambda: os.path.exists("hanging"), timeout=400)
            wait_until_preloaded("first")
            rustray.shutdown()
            eventually(lambda: len(node.children(recursive=True)) == 1)  # the main zygote
    """)


@pytest.mark.slow
def test_a_killed_warm_zygote_is_replaced_and_its_workers_continue(run: Run) -> None:
    run("""
        import psutil
        install(first="")
        import first
        rustray.init(num_cpus=1)
        wait_until_preloaded("first")

        @rustray.remote
        class Actor:
            def pid(self):
                return os.getpid()

        actor = Actor.remote()
        worker = psutil.Process(rustray.get(actor.pid.remote()))
        killed = [each for each in worker.parent().children() if each.name().startswith("rustray-zygote")]
        assert killed
        for each in killed:
            each.kill()
        wait_until_preloaded("first")
        assert rustray.get(actor.pid.remote()) == worker.pid
    """)


@pytest.mark.slow
def test_cells_are_warm_without_the_packages_of_the_kernel() -> None:
    notebook = Notebook()
    try:
        notebook.run("%load_ext rustray\n%rustray init\nimport tests.support.warm as warm, numpy")
        notebook.cell_s = 9 * WAIT_S
        notebook.run("warm.wait_until_preloaded('numpy')")
        cell = (
            "%%remote\nimport os, sys\nif 'numpy' not in sys.modules: os._exit(1)  # the fork was too slow\n"
        )
        cell += "print([name for name in ('numpy', 'ipykernel') if name in sys.modules])"
        assert "['numpy']" in repr(notebook.run(cell))
    finally:
        notebook.close()


@pytest.mark.slow
@pytest.mark.parametrize("magic", ["%%remote", "%%remote --map 'n in [1]'"])
def test_a_cell_configures_a_package_before_its_import(magic: str, tmp_path: Path) -> None:
    notebook = Notebook()
    try:
        notebook.run(f"""
import pathlib, tests.support.warm as warm
warm.SITE = pathlib.Path({str(tmp_path)!r})
warm.install(base="BITS = 32", model="import base; BITS = base.BITS")
""")
        cell = "import base\nbase.BITS = 64\nimport model\nprint('bits:', model.BITS)"
        notebook.run(cell)
        notebook.run("%load_ext rustray\n%rustray init")
        notebook.cell_s = 9 * WAIT_S
        notebook.run("warm.wait_until_preloaded('model')")
        assert "bits: 64" in repr(notebook.run(f"{magic}\n{cell}"))
    finally:
        notebook.close()


LIBRARIES = {
    # The statement of the program, the last of its modules that is warm, and an expression that differs in each worker.
    "numpy": (
        "import numpy.random",
        "numpy.random",
        "numpy.random.rand() + (numpy.eye(300) @ numpy.eye(300)).sum()",
    ),
    "sympy": ("import sympy", "sympy", "sympy.Dummy('x').dummy_index"),
    "torch": ("import torch", "torch", "(torch.rand(300, 300) @ torch.rand(300, 300)).double().sum().item()"),
    "jax": (
        "import jax.numpy, numpy; jax.numpy.ones(2)",
        "numpy",  # the import of JAX uses NumPy's global generator, so each worker imports JAX itself
        "float(jax.jit(jax.numpy.sum)(jax.numpy.ones(2))) + os.getpid()",
    ),
    "numba": (
        "import numba, random",
        "numba",
        "numba.njit(parallel=True)(lambda: random.random() + numba.get_num_threads())()",
    ),
    "polars": (
        "import polars, numpy",
        "numpy",
        "tuple(polars.int_range(10**6, eager=True).sort().sample(5))",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("package", LIBRARIES)
def test_libraries_compute_and_draw_their_own_numbers(run: Run, package: str) -> None:
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed")
    statement, last, expression = LIBRARIES[package]
    run(f"""
        os.environ["OPENBLAS_NUM_THREADS"] = "2"  # its import starts a thread
        {statement}
        rustray.init(num_cpus=1)
        wait_until_preloaded({last!r})

        def compute():
            return {expression}

        assert in_new_worker(compute) != in_new_worker(compute)
    """)
