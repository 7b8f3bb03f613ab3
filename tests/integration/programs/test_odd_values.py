"""Unusual but valid values of users are sent in messages, and do not end the session."""

import asyncio

import numpy as np
import pytest

import rustray
from rustray._client.session import current
from rustray._dashboard import prometheus
from tests.support import eventually

HUGE = 10**30


@pytest.fixture(scope="module", autouse=True)
def _cluster():
    rustray.init(num_cpus=1)
    yield
    rustray.shutdown()


def test_keywords_may_be_subclasses_of_str():
    call = rustray.remote(lambda **named: named).remote(**{np.str_("key"): rustray.put(1)})
    assert rustray.get(call) == {"key": 1}


def test_counts_may_have_more_than_64_bits():
    @rustray.remote(_generator_backpressure_num_objects=HUGE)
    def generate():
        yield 1

    assert [rustray.get(ref) for ref in generate.remote()] == [1]


def test_flags_may_be_numbers():
    @rustray.remote(max_restarts=HUGE)
    class Sleeper:
        async def sleep(self):
            await asyncio.Event().wait()

        async def ping(self):
            return 1

    actor = Sleeper.remote()
    call = actor.sleep.remote()
    rustray.get(actor.ping.remote())
    rustray.cancel(call, force=0, recursive=1)
    with pytest.raises(rustray.exceptions.TaskCancelledError):
        rustray.get(call)
    rustray.kill(actor, no_restart=1)
    with pytest.raises(rustray.exceptions.ActorDiedError):
        rustray.get(actor.ping.remote())


@pytest.mark.slow
def test_the_name_of_a_function_in_the_metrics_may_have_any_text():
    def misnamed():
        pass

    misnamed.__name__ = misnamed.__qualname__ = "f\udcff"
    with pytest.raises(rustray.exceptions.RustRayError, match="UTF-8"):
        rustray.get(rustray.remote(misnamed).remote())
    eventually(lambda: 'function="f?"' in prometheus.render(current().requests.query))
