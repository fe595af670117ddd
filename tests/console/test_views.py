"""The views other than keys, and axe's accessibility checks of every view in each theme and width."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from playwright.sync_api import Page, Route, expect

from raftkv.client import SyncClient
from tests.console.accessibility import SCREEN, check_accessibility, find_violations
from tests.console.conftest import FROM_NODE, OpenPage
from tests.support.local_cluster import LocalCluster

pytestmark = pytest.mark.soak


def test_the_locks_view_shows_holders_and_waiters(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    page = open_page(nodes.api_url("n2"), view="locks")
    with client.lock("nightly", ttl_s=60, value="worker-1") as lock:
        row = page.get_by_role("region", name="Locks and elections").get_by_role("row", name="nightly")
        expect(row).to_contain_text("worker-1")
        expect(row).to_contain_text(str(lock.token))
        expect(row).to_contain_text("nobody")
    expect(row).to_have_count(0)


def test_one_lease_or_name_does_not_hide_the_others(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    """A lease may end between the list and its lookup, and no URL can name a lock called `..`."""

    def add_expired_lease(route: Route) -> None:
        response = route.fetch()
        document = response.json()
        expired = {"id": "dead", "ttl_ms": 1000, "expires_in_ms": 0, "keys_total": 1}
        route.fulfill(response=response, json={**document, "leases": [expired, *document["leases"]]})

    with client.lock("..", ttl_s=60), client.lock("hourly", ttl_s=60):
        page = open_page(nodes.api_url("n1"))
        page.route("**/v1/leases?*", add_expired_lease)
        page.get_by_role("link", name="Locks").click()
        expect(page.get_by_role("region", name="Locks and elections").get_by_role("link")).to_have_text(
            ["..", "hourly"]
        )
        expect(page.get_by_role("region", name="Leases")).to_contain_text("hourly")


def test_revoking_a_lease_requires_confirmation(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    client.put("brief", "x", ttl_s=600)
    page = open_page(nodes.api_url("n1"), view="locks")
    end = page.get_by_role("row", name="brief").get_by_role("button")
    end.click()
    page.get_by_role("dialog").get_by_role("button", name="Cancel").click()
    assert client.get("brief").value == b"x"
    end.click()
    page.get_by_role("dialog").get_by_role("button", name="Revoke lease").click()
    expect(page.get_by_role("row", name="brief")).to_have_count(0)


def test_the_changes_view_updates_live(nodes: LocalCluster, client: SyncClient, open_page: OpenPage) -> None:
    page = open_page(nodes.api_url("n1"), view="changes")
    expect(page.locator("summary").first).to_be_visible()
    client.put("feed/1", "hello there")
    expect(page.locator("summary").first).to_contain_text("feed/1hello there")


def test_the_cluster_shows_members_rates_and_snapshots(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    """Runs on a follower, which knows the members' lag only from the leader's reports."""
    follower = next(name for name in nodes.names if name != nodes.wait_leader())
    page = open_page(nodes.api_url(follower), view="cluster")
    members = page.get_by_role("region", name="Members").get_by_role("row")
    expect(members).to_have_count(4)
    for name in nodes.names:
        expect(members.filter(has_text=name)).to_contain_text("none")
    expect(page.get_by_role("img", name="Requests per second")).to_be_visible()
    page.get_by_role("img", name="Requests per second").hover()
    expect(page.locator(".chart time").first).not_to_be_empty()
    page.get_by_role("link", name="Backups").click()
    page.get_by_role("button", name="Take a snapshot").click()
    expect(page.get_by_text("Done.")).to_be_visible()
    page.get_by_role("button", name="Take a snapshot").click()  # of the same state
    expect(page.get_by_text("Taking a snapshot")).to_have_count(0)


def test_a_view_whose_module_was_lost_recovers(nodes: LocalCluster, open_page: OpenPage) -> None:
    page = open_page(nodes.api_url("n1"), view="cluster")
    expect(page.get_by_role("heading", name="Members")).to_be_visible()
    page.route("**/console/cluster.js", lambda route: route.abort(), times=1)
    with page.expect_event("requestfailed", lambda request: request.url.endswith("cluster.js")):
        page.reload()
    expect(page.get_by_role("heading", name="Members")).to_be_visible()


def test_the_timeline_offers_no_moment_in_a_gap(nodes: LocalCluster, open_page: OpenPage) -> None:
    def moment(day: int) -> dict[str, object]:
        return {"index": day, "revision": day, "time": f"2020-01-0{day}T00:00:00Z"}

    status = nodes.status("n1") | {"archive": {"store": "s3://kv"}}
    status["members"][1] |= {"drilled_at": status["time"], "zone": "<b>far"}
    backup = {"cluster": "c", "pinned": {}, "damaged": {}, "lost_values": []} | {
        "restorable": [{"from": moment(day), "to": moment(day + 1)} for day in (1, 3)],
        "restorable_until": moment(5)["time"],
        "lost_entries": [{"from": 7, "to": 9}],
    }
    page = open_page(nodes.api_url("n1"), view="cluster", timezone_id="Asia/Tokyo")
    page.route("**/v1/status", lambda route: route.fulfill(json=status, headers=FROM_NODE))
    page.route("**/v1/backups", lambda route: route.fulfill(json={"backups": [backup]}, headers=FROM_NODE))
    expect(page.locator(".zone")).to_have_text("<b>far")
    page.get_by_role("link", name="Backups").click()
    expect(page.locator("rect.gap, svg.drill")).to_have_count(2)
    expect(page.get_by_text("Log entries 7 to 9 are lost")).to_be_visible()
    for day, is_offered in {1: True, 2: False, 4: True, 5: False}.items():
        page.get_by_label("Moment").fill(f"2020-01-0{day}T12:00")
        text = f"--to-time 2020-01-0{day}T03:00:00" if is_offered else "can't be restored"
        expect(page.locator(".timeline")).to_contain_text(text)


def test_the_timeline_offers_its_first_second_and_what_is_newer_than_it(
    nodes: LocalCluster, open_page: OpenPage
) -> None:
    status = nodes.status("n1") | {"archive": {"store": "s3://kv"}}
    begin = {"index": 1, "revision": 1, "time": "2020-01-01T00:00:01.700Z"}
    backup = {"cluster": "c", "pinned": {}, "damaged": {}, "lost_values": [], "lost_entries": []}
    backup |= {"restorable": [{"from": begin, "to": begin}], "restorable_until": "2020-01-02T00:00:00Z"}
    page = open_page(nodes.api_url("n1"), view="cluster", timezone_id="UTC")
    page.route("**/v1/status", lambda route: route.fulfill(json=status, headers=FROM_NODE))
    page.route("**/v1/backups", lambda route: route.fulfill(json={"backups": [backup]}, headers=FROM_NODE))
    page.get_by_role("link", name="Backups").click()
    expect(page.locator(".spans")).to_contain_text("from 2020-01-01 00:00:01")
    page.get_by_label("Moment").fill("2020-01-01T00:00:01")
    expect(page.locator(".timeline")).to_contain_text(f"--to-time {begin['time']}")
    backup["restorable_until"] = "2020-01-04T00:00:00Z"
    page.get_by_label("Moment").fill("2020-01-03T00:00")
    expect(page.locator(".timeline")).not_to_contain_text("Reading the newest")
    assert "--to-time 2020-01-03T00:00:00" in page.locator(".timeline").inner_text()


def test_the_timeline_offers_times_when_the_log_is_older_than_its_backups(nodes, open_page):
    status = nodes.status("n1") | {"archive": {"store": "s3://kv"}}
    begin = {"index": 1, "revision": None, "time": None}
    end = {"index": 9, "revision": 4, "time": "2020-01-02T00:00:00Z"}
    backup = {"cluster": "c", "pinned": {}, "damaged": {}, "lost_values": [], "lost_entries": []}
    backup |= {"restorable": [{"from": begin, "to": end}], "restorable_until": end["time"]}
    page = open_page(nodes.api_url("n1"), view="cluster", timezone_id="UTC")
    page.route("**/v1/status", lambda route: route.fulfill(json=status, headers=FROM_NODE))
    page.route("**/v1/backups", lambda route: route.fulfill(json={"backups": [backup]}, headers=FROM_NODE))
    page.get_by_role("link", name="Backups").click()
    expect(page.locator(".spans")).to_contain_text("from an unknown time")
    for day, text in {1: "--to-time 2020-01-01T12:00:00", 2: "can't be restored"}.items():
        page.get_by_label("Moment").fill(f"2020-01-0{day}T12:00")
        expect(page.locator(".timeline")).to_contain_text(text)


def test_a_watch_on_the_api_page_can_be_stopped(nodes: LocalCluster, open_page: OpenPage) -> None:
    page = open_page(nodes.api_url("n1"), view="reference")
    page.locator("summary", has_text="GET/v1/watch").first.click()
    with page.expect_response("**/v1/watch"):
        page.get_by_role("button", name="Send").click()
    with page.expect_event("requestfailed", lambda request: request.url.endswith("/v1/watch")):
        page.get_by_role("button", name="Stop").click()
    expect(page.get_by_text("Stopped.")).to_be_visible()
    expect(page.get_by_role("button", name="Stop")).to_be_hidden()


def show_conflict(page: Page, client: SyncClient) -> None:
    page.get_by_role("textbox", name="Value").fill("[]")
    client.put("app/limits", "{}", content_type="application/json")
    page.get_by_role("button", name="Compare…").click()
    expect(page.get_by_role("dialog")).to_be_visible()


def show_diff(page: Page, client: SyncClient) -> None:
    page.get_by_role("textbox", name="Value").fill("[]")
    page.get_by_role("button", name="Save…").click()
    expect(page.get_by_role("dialog")).to_be_visible()


def show_history(page: Page, client: SyncClient) -> None:
    page.locator("summary").first.click()
    expect(page.locator(".difference")).to_be_visible()


def show_search(page: Page, client: SyncClient) -> None:
    page.get_by_role("searchbox").fill("lim")
    expect(page.get_by_text("match")).to_be_visible()


def show_tree(page: Page, client: SyncClient) -> None:
    page.get_by_role("treeitem", name="app/").click()
    expect(page.get_by_role("treeitem", name="limits")).to_be_visible()
    expect(page.get_by_role("row", name="limits")).to_be_visible()


def show_locks(page: Page, client: SyncClient) -> None:
    client.put("brief", "x", ttl_s=600)
    expect(page.get_by_role("row", name="brief")).to_be_visible()


def show_usage(page: Page, client: SyncClient) -> None:
    client.set_prefix_quota("app/limits", keys_max=1)
    expect(page.get_by_role("region", name="Quotas").get_by_role("row", name="app/limits")).to_contain_text(
        "100%"
    )
    client.delete_prefix_quota("app/limits")
    expect(page.get_by_role("region", name="Clients")).to_contain_text("127.0.0.1")
    client.put("app/largest/1", "v" * 100)
    page.get_by_role("region", name="Largest folders").get_by_role("button", name="app/", exact=True).click()
    expect(page.get_by_role("row", name="app/largest/")).to_contain_text("113 bytes")
    client.delete("app/largest/1")


def show_charts(page: Page, client: SyncClient) -> None:
    expect(page.get_by_role("img")).to_have_count(5)


VIEWS: dict[str, tuple[dict[str, str], Callable[[Page, SyncClient], None]]] = {
    "tree": ({}, show_tree),
    "search": ({}, show_search),
    "key": ({"key": "app/limits"}, show_history),
    "difference": ({"key": "app/limits"}, show_diff),
    "conflict": ({"key": "app/limits"}, show_conflict),
    "changes": ({"view": "changes"}, show_history),
    "locks": ({"view": "locks"}, show_locks),
    "usage": ({"view": "usage"}, show_usage),
    "cluster": ({"view": "cluster"}, show_charts),
}


@pytest.mark.parametrize("name", VIEWS)
def test_axe_finds_no_violations(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage, name: str
) -> None:
    location, prepare = VIEWS[name]
    page = open_page(nodes.api_url("n1"), **location, color_scheme="light", viewport=SCREEN)
    expect(page.get_by_text("members reachable")).to_be_visible()
    prepare(page, client)
    check_accessibility(page)


@pytest.mark.parametrize(
    ("view", "delayed", "part"),
    [
        ("locks", "**/v1/locks?*", "tbody"),
        ("changes", "**/v1/history?*", "change-list p"),
        ("keys/app%2Flimits", "**/v1/history?*", ".facts"),
    ],
)
def test_a_view_says_that_it_is_loading(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage, view: str, delayed: str, part: str
) -> None:
    page = open_page(nodes.api_url("n1"))
    expect(page.get_by_role("row", name="app/")).to_be_visible()
    page.route(delayed, lambda route: None)  # It is never answered.
    says_loading = """(element) => [element.innerText, ...['::before', '::after'].map(
        (part) => getComputedStyle(element, part).content)].join().includes('Loading…')"""
    with page.expect_request(delayed):
        page.evaluate(f"location.hash = '#/{view}'")
    assert page.locator(part).first.evaluate(says_loading)


@pytest.mark.parametrize(
    ("rule", "markup"),
    [
        ("button-name", "document.querySelector('main').append(document.createElement('button'))"),
        ("color-contrast", "document.querySelector('nav a').style.color = '#8888'"),
    ],
)
def test_axe_finds_a_planted_violation(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage, rule: str, markup: str
) -> None:
    page = open_page(nodes.api_url("n1"))
    expect(page.get_by_role("treeitem", name="app/")).to_be_visible()
    page.evaluate(markup)
    assert [violation.partition(":")[0] for violation in find_violations(page, rule)] == [rule]
