"""Fixtures for nodes with sample data, and for browser pages.

Playwright waits for each condition by itself. Its deadline only guards against hangs.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from urllib.parse import quote

import pytest
from playwright.sync_api import Browser, ConsoleMessage, Page, expect

from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.console.browser import chromium
from tests.support.local_cluster import LocalCluster

DEADLINE_MS = 120_000
LIMITS = json.dumps({"requests": 50, "timeout": "2s"}, indent=2)
FROM_NODE = {"Raftkv-Served-By": "n1"}  # The console takes a success without it for a proxy's page.

OpenPage = Callable[..., Page]


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """Lasts for one module, because asynchronous tests cannot run while it is open."""
    expect.set_options(timeout=DEADLINE_MS)
    with chromium() as started:
        yield started


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("console"), base_port=find_base_port()) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        yield cluster


@pytest.fixture
def client(nodes: LocalCluster) -> Iterator[SyncClient]:
    with SyncClient(nodes.api_urls()) as client:
        client.put("app/limits", LIMITS, content_type="application/json")
        yield client


@pytest.fixture
def open_page(browser: Browser) -> Iterator[OpenPage]:
    """Provides `open_page(url, key="app/limits")` and `open_page(url, view="locks")`.

    Other arguments go to Playwright's context. The test fails if a page has a script error or a policy
    violation.
    """
    contexts, errors = [], []

    def record_error(message: ConsoleMessage) -> None:
        # Responses such as 404 and 412 are expected.
        if message.type == "error" and "Failed to load resource" not in message.text:
            errors.append(message.text)

    def open_console(url: str, *, view: str = "keys", key: str = "", **options: object) -> Page:
        context = browser.new_context(**options)  # type: ignore[arg-type]
        contexts.append(context)
        context.set_default_timeout(DEADLINE_MS)
        context.on("weberror", lambda error: errors.append(str(error.error)))
        context.on("console", record_error)
        page = context.new_page()
        page.goto(f"{url}/#/{view}" + (f"/{quote(key, safe='')}" if key else ""))
        return page

    yield open_console
    for context in contexts:
        # The console polls, so a route's handler may still be running. Closing would discard its
        # response, and Playwright would raise the error from its next call, which is in the next test.
        for page in context.pages:
            page.unroute_all(behavior="ignoreErrors")
        context.close()
    assert errors == []
