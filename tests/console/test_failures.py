"""While members fail, the console reports the problem, retries, and recovers without a reload."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import expect

from raftkv.client import SyncClient
from tests.console.conftest import OpenPage
from tests.console.editing import edit
from tests.support.local_cluster import LocalCluster

pytestmark = pytest.mark.soak


def test_a_value_is_saved_while_the_leader_dies(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    """The write waits for the next leader, and is applied once."""
    client.put("app/saved", "before")
    leader = nodes.wait_leader()
    follower = next(name for name in nodes.names if name != leader)
    page = open_page(nodes.api_url(follower), key="app/saved")
    expect(page.get_by_text("3 of 3 members reachable; tolerates 1 failure")).to_be_visible()
    nodes.kill(leader)
    edit(page, "after")
    expect(page.get_by_text("Saved as revision")).to_be_visible()
    expect(page.get_by_text("A member is down or unreachable; tolerates no failure")).to_be_visible()
    expect(page.locator(".facts")).to_contain_text("written 2 times")
    assert client.get("app/saved").value == b"after"
    nodes.start(leader)
    expect(page.get_by_text("3 of 3 members reachable; tolerates 1 failure")).to_be_visible()


def test_the_page_recovers_when_its_node_restarts(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    nodes.wait_ready()
    client.put("app/kept", "before")
    page = open_page(nodes.api_url("n1"), key="app/kept")
    value = page.get_by_role("textbox", name="Value")
    expect(value).to_have_value("before")
    value.fill("not saved yet")
    page.evaluate("window.sameePage = true")
    nodes.kill("n1")
    alert = page.get_by_role("alert").filter(has_text="has not responded since")
    expect(alert).to_be_visible()
    expect(alert.get_by_role("link", name="n2")).to_have_attribute("href", re.compile(nodes.api_url("n2")))
    client.put("app/beside", "meanwhile")
    nodes.start("n1")
    expect(alert).to_be_hidden()
    expect(value).to_have_value("not saved yet")
    expect(page.get_by_role("treeitem", name="beside")).to_be_visible()
    assert page.evaluate("window.sameePage")
    edit(page, "saved now")
    expect(page.get_by_text("Saved as revision")).to_be_visible()
    assert client.get("app/kept").value == b"saved now"


def test_quorum_loss_is_reported(nodes: LocalCluster, client: SyncClient, open_page: OpenPage) -> None:
    nodes.wait_ready()
    page = open_page(nodes.api_url("n1"), key="app/limits")
    expect(page.get_by_text("3 of 3 members reachable")).to_be_visible()
    nodes.pause("n2")
    nodes.pause("n3")
    try:
        expect(page.locator("#health")).to_contain_text("NO QUORUM: n2, n3 silent")
    finally:
        nodes.resume("n2")
        nodes.resume("n3")
    expect(page.get_by_text("3 of 3 members reachable; tolerates 1 failure")).to_be_visible()
