"""Maps that call a real HTTP server, which refuses, stalls and drops connections."""

from __future__ import annotations

import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

import httpx
import pytest

import rustray
from rustray import errors
from tests.support import WAIT_S, eventually
from tests.support.service import Service

pytestmark = pytest.mark.usefixtures("cluster")


def with_httpx(url: str) -> tuple[Any, type[Exception]]:
    client = rustray.per_worker(httpx.AsyncClient, trust_env=False, timeout=None)

    async def ask(prompt: str) -> str:
        response = await client().post(url, json={"messages": [{"content": prompt}]})
        return response.raise_for_status().json()["choices"][0]["message"]["content"]

    return ask, httpx.HTTPError


def with_openai(url: str) -> tuple[Any, type[Exception]]:
    openai = pytest.importorskip("openai")
    client = rustray.per_worker(openai.AsyncOpenAI, base_url=url, api_key="none", max_retries=0)

    async def ask(prompt: str) -> str:
        answer = await client().chat.completions.create(
            model="echo", messages=[{"role": "user", "content": prompt}]
        )
        return answer.choices[0].message.content

    return ask, openai.APIError


@pytest.mark.slow
@pytest.mark.parametrize("library", [with_httpx, with_openai])
def test_an_unreliable_server_sees_no_more_than_the_limits(library: Any) -> None:
    prompts = [str(number) for number in range(120)]
    faults = dict.fromkeys(prompts[::5], "refuse") | dict.fromkeys(prompts[1::9], "drop")
    faults |= dict.fromkeys(prompts[2:5], "stall")
    with Service(
        lambda prompt, earlier: "answer" if earlier else faults.get(prompt, "answer"), 0.1
    ) as service:
        ask, error = library(service.url)
        retried = [error, errors.TaskTimeoutError]
        answers = rustray.map(
            ask, prompts, max_concurrency=8, max_rate=20, timeout=15, retry_exceptions=retried
        )
    assert answers == prompts
    assert Counter(service.prompts) == Counter([*prompts, *faults])
    assert f"{len(faults)} retries" in str(rustray.explain(answers))
    assert 3 < service.most_open <= 8
    # On a busy machine, the 8 open requests can arrive late. The unit tests check the exact limit.
    assert all(
        later - first > 1 for first, later in zip(service.times, service.times[20 + 8 :], strict=False)
    )


def test_a_client_serves_several_maps_and_retries_wait() -> None:
    with Service(
        lambda prompt, earlier: "refuse" if prompt == "busy" and earlier < 2 else "answer"
    ) as service:
        ask, error = with_httpx(service.url)
        assert rustray.map(ask, ["busy"], retry_exceptions=[error], retry_delay=0.1) == ["busy"]
        assert service.times[2] - service.times[1] >= 0.2
        assert rustray.map(ask, list("abcdefgh"), max_concurrency=2) == list("abcdefgh")


def test_the_error_for_a_shared_client_names_per_worker() -> None:
    with httpx.Client() as client, pytest.raises(errors.SerializationError, match="per_worker"):
        rustray.map(lambda url: client.get(url), [""])


SCRIPT = """
import sys, httpx, rustray

rustray.init("local", num_cpus=1)
client = rustray.per_worker(httpx.AsyncClient, base_url=sys.argv[1], trust_env=False, timeout=None)

async def ask(prompt):
    return (await client().post("/", json={"messages": [{"content": prompt}]})).status_code

assert rustray.map(ask, list(map(str, range(200))), max_concurrency=10, resume=len(sys.argv) > 2) == [200] * 200
"""


@pytest.mark.slow
def test_after_a_kill_resume_repeats_only_the_open_calls(tmp_path: Path) -> None:
    (tmp_path / "ask.py").write_text(SCRIPT)
    with Service(lambda prompt, _earlier: "answer" if int(prompt) < 120 else "stall", 0.2) as service:
        command = [sys.executable, "ask.py", service.url]
        with subprocess.Popen(command, cwd=tmp_path) as program:
            try:
                eventually(lambda: len(service.prompts) == 130)
                time.sleep(5)  # the promised second, on a machine that is five times slower
            finally:
                program.kill()
        service.behaviour = lambda _prompt, _earlier: "answer"
        subprocess.run([*command, "resume"], cwd=tmp_path, check=True, timeout=WAIT_S)
    assert sorted(map(int, service.prompts[130:])) == list(range(120, 200))
