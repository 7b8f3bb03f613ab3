"""A browser and a JupyterLab."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from rustray import clusters

from .lab import Lab, running_lab

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
WAIT_MS = 60_000
"""Maximum wait for the content of a page. Meanwhile processes start, possibly on a machine with few cores."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skip these tests without Chromium. `./install.sh test` installs it if apt-get is available."""
    if CHROMIUM is None:
        here = Path(__file__).parent
        for item in items:
            if here in item.path.parents:
                item.add_marker(pytest.mark.skip(reason="Chromium is not installed"))


@pytest.fixture(scope="package")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    folder = tmp_path_factory.mktemp("lab")
    runtime = folder / "runtime"
    runtime.mkdir(mode=0o700)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("JUPYTER_RUNTIME_DIR", str(runtime))
        patch.setenv("RUSTRAY_RUNTIME_DIR", str(runtime))
        with running_lab(folder) as started:
            yield started


@pytest.fixture
def stop_clusters(lab: Lab) -> Iterator[None]:
    """Stop the clusters that a test has started in the sidebar, even if it fails. Later tests would see them."""
    yield
    for cluster in clusters.list():
        cluster.stop()


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    options = ["--no-sandbox"] if os.geteuid() == 0 else []
    expect.set_options(timeout=WAIT_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=options)
        yield browser
        browser.close()


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """An empty page without a login. An uncaught error in its scripts fails the test."""
    context = browser.new_context(viewport={"width": 1280, "height": 860})
    context.set_default_timeout(WAIT_MS)
    page = context.new_page()
    errors: list[str] = []
    page.on("pageerror", lambda error: errors.append(str(error)))
    yield page
    # A request of the page may still be in a test's route handler. Wait for it, or it fails in the next test.
    page.unroute_all(behavior="wait")
    context.close()
    assert not errors, errors
