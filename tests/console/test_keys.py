"""The console finds, reads, edits and restores keys without losing a byte or a concurrent write."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import APIResponse, Route, expect

from raftkv.client import SyncClient
from tests.console.conftest import FROM_NODE, LIMITS, OpenPage
from tests.console.editing import edit, save
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until

CONFLICT = "Another client changed this key"


def test_a_value_is_saved_after_its_diff_is_shown(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    page = open_page(nodes.api_url("n1"), key="app/limits")
    value = page.get_by_role("textbox", name="Value")
    expect(value).to_have_value(LIMITS)
    expect(page.get_by_role("button", name="Save…")).to_be_disabled()
    value.fill(LIMITS.replace("50", "80"))
    page.get_by_role("button", name="Save…").click()
    dialog = page.get_by_role("dialog")
    expect(dialog.locator("del")).to_have_text('-   "requests": 50,\n')
    expect(dialog.locator("ins")).to_have_text('+   "requests": 80,\n')
    assert client.get("app/limits").value == LIMITS.encode()
    dialog.get_by_role("button", name="Save", exact=True).click()
    expect(page.get_by_text("Saved as revision")).to_be_visible()
    item = client.get("app/limits")
    assert (item.value, item.content_type) == (LIMITS.replace("50", "80").encode(), "application/json")


def test_invalid_json_is_not_saved_as_json(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    page = open_page(nodes.api_url("n1"), key="app/limits")
    page.get_by_role("textbox", name="Value").fill('{"requests": 50,}')
    expect(page.get_by_text("Not valid JSON")).to_be_visible()
    expect(page.get_by_role("button", name="Save…")).to_be_disabled()


@pytest.mark.parametrize("choice", ["theirs", "yours", "neither"])
def test_a_conflict_shows_both_values_and_overwrites_only_on_confirmation(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage, choice: str
) -> None:
    client.put("app/conflict", "first")
    page = open_page(nodes.api_url("n2"), key="app/conflict")
    value = page.get_by_role("textbox", name="Value")
    expect(value).to_have_value("first")
    value.fill("mine")
    client.put("app/conflict", "theirs")
    expect(page.get_by_text(f"{CONFLICT}.")).to_be_visible()  # reported unprompted
    expect(value).to_have_value("mine")
    page.get_by_role("button", name="Save…").click()
    dialog = page.get_by_role("dialog", name=CONFLICT)
    expect(dialog.locator("del")).to_contain_text("theirs")
    expect(dialog.locator("ins")).to_contain_text("mine")
    button = {"theirs": "Take theirs", "yours": "Save yours instead", "neither": "Cancel"}[choice]
    dialog.get_by_role("button", name=button).click()
    expect(dialog).to_have_count(0)
    if choice == "yours":
        expect(page.get_by_text("Saved as revision")).to_be_visible()
    expect(value).to_have_value("theirs" if choice == "theirs" else "mine")
    assert client.get("app/conflict").value == (b"mine" if choice == "yours" else b"theirs")


def test_a_conflict_can_resolve_itself_while_displayed(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    """Another client writes exactly what the user has typed."""
    client.put("app/agreed", "first")
    page = open_page(nodes.api_url("n1"), key="app/agreed")
    value = page.get_by_role("textbox", name="Value")
    value.fill("mine")
    client.put("app/agreed", "theirs")
    expect(page.get_by_text(f"{CONFLICT}.")).to_be_visible()
    page.get_by_role("button", name="Save…").click()
    dialog = page.get_by_role("dialog", name=CONFLICT)
    expect(dialog).to_be_visible()
    client.put("app/agreed", "mine")
    expect(page.locator(".facts")).to_contain_text("written 3 times")
    dialog.get_by_role("button", name="Take theirs").click()
    expect(page.locator("key-page > .note")).to_have_text("")
    expect(value).to_have_value("mine")


@pytest.mark.parametrize("action", ["save", "delete"])
def test_a_late_response_does_not_hide_a_newer_value(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage, action: str
) -> None:
    client.put("app/late-response", "first")
    page = open_page(nodes.api_url("n1"), key="app/late-response")
    value = page.get_by_role("textbox", name="Value")
    expect(value).to_have_value("first")
    responses: list[tuple[Route, APIResponse]] = []

    def hold(route: Route) -> None:
        if route.request.method == "GET":
            route.continue_()
        else:
            responses.append((route, route.fetch()))

    page.route("**/v1/kv?*", hold)
    if action == "save":
        edit(page, "mine")
    else:
        page.get_by_role("button", name="Delete…").click()
        page.get_by_role("dialog").get_by_role("button", name="Delete", exact=True).click()
    expect(page.get_by_text("Changed at" if action == "save" else "been deleted")).to_be_visible()
    client.put("app/late-response", "theirs")
    expect(value).to_have_value("theirs")
    while (
        not responses
    ):  # The watch may be faster than the response. Handlers run only in Playwright's calls.
        page.evaluate("0")
    ((route, response),) = responses
    route.fulfill(response=response)
    expect(page.get_by_text("Saved as revision" if action == "save" else "Deleted.")).to_be_visible()
    expect(value).to_have_value("theirs")


def test_an_unnoticed_conflict_is_detected_by_the_node(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    client.put("app/late", "first")
    page = open_page(nodes.api_url("n1"), key="app/late")
    page.get_by_role("textbox", name="Value").fill("mine")
    page.get_by_role("button", name="Save…").click()
    expect(page.get_by_role("dialog")).to_be_visible()
    client.put("app/late", "theirs")  # while the diff is shown
    page.get_by_role("dialog").get_by_role("button", name="Save", exact=True).click()
    expect(page.get_by_role("dialog", name=CONFLICT)).to_be_visible()
    assert client.get("app/late").value == b"theirs"


VALUES = {
    "binary": bytes(range(256)),
    "not UTF-8": b"caf\xe9",
    "lines of Windows": b"a\r\nb\r\n",
    "mixed lines": b"a\r\nb\nc\rd",
    "byte order mark": b"\xef\xbb\xbfkey: 1\n",
    "zeros": b"a\0b",
    "large numbers": b'{"id":12345678901234567890,"e":1e400}',
    "spaces": b"  \n\t x \n\n",
    "astral and combining characters": "\U0001f600 e\u0301 \u202e".encode(),
}


def test_an_edit_preserves_all_other_bytes(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    """One edit changes only the type, and another adds a byte in the displayed form."""
    page = open_page(nodes.api_url("n1"), key="app/bytes")
    kind = page.get_by_role("combobox", name="Type")
    for name, before in VALUES.items():
        client.put("app/bytes", before, content_type="x/before")
        expect(kind).to_have_value("x/before")
        kind.fill("x/after")
        save(page)
        expect(page.get_by_text("Saved as revision")).to_be_visible()
        item = client.get("app/bytes")
        assert (item.value, item.content_type) == (before, "x/after"), name

        value = page.get_by_role("textbox", name="Value")
        shown_as = page.get_by_role("combobox", name="Show as").input_value()
        edit(page, value.input_value() + ("!" if shown_as == "text" else " 21"))
        expect(page.locator(".facts")).to_contain_text(f"{len(before) + 1} bytes")
        assert client.get("app/bytes").value == before + b"!", name


def test_each_form_of_a_value_can_be_edited(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    client.put("app/forms", b"\x00\x01")
    page = open_page(nodes.api_url("n1"), key="app/forms")
    value, display_format = (
        page.get_by_role("textbox", name="Value"),
        page.get_by_role("combobox", name="Show as"),
    )
    expect(value).to_have_value("00 01")
    display_format.select_option("Text")  # text cannot hold a NUL byte
    expect(display_format).to_have_value("hex")
    value.fill("68 6")
    expect(page.get_by_text("one is missing")).to_be_visible()
    value.fill("68 69")
    display_format.select_option("Base64")
    expect(value).to_have_value("aGk=")
    display_format.select_option("Text")
    expect(value).to_have_value("hi")


KEYS = [
    "<img src=x onerror=alert(1)>",
    "</script><script>alert(1)</script>",
    "javascript:alert(1)",
    "..",
    "../../v1/tokens",
    "a//b/",
    "100%25 ?#&=+",
    "quote\"'`\\",
    "line\nbreak",
    "\u202egnp.exe",
    " ",
    "/",
]


def test_hostile_keys_are_rendered_as_text(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    """Each key is also its own value. It can be found, opened and saved, and every list shows it."""
    for key in KEYS:
        client.put(f"hostile/{key}", key)
    page = open_page(nodes.api_url("n1"))
    page.on("dialog", lambda dialog: pytest.fail(f"a script ran: {dialog.message}"))
    page.get_by_role("searchbox").fill("hostile/")
    results = page.locator(".found a")
    expect(results).to_have_count(len(KEYS))
    for index, key in enumerate(sorted(KEYS)):
        results.nth(index).click()
        expect(page.get_by_text("written 1 time")).to_be_visible()
        page.get_by_role("combobox", name="Type").fill("text/html")
        save(page)
        expect(page.get_by_text("written 2 times")).to_be_visible()
        saved = client.get(f"hostile/{key}")
        assert (saved.value, saved.content_type) == (key.encode(), "text/html"), key
    page.get_by_role("searchbox").fill("")
    expect(page.locator('key-tree [aria-selected="true"]')).to_be_visible()
    page.get_by_role("link", name="Changes").click()
    changes = page.locator("summary", has_text="hostile/")
    expect(changes).to_have_count(2 * len(KEYS))
    changes.first.click()
    expect(page.get_by_role("link", name="Open this key")).to_be_visible()


def test_a_url_may_contain_unescaped_key_slashes(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    page = open_page(nodes.api_url("n1"), view="keys/app/limits")
    expect(page.get_by_role("textbox", name="Value")).to_have_value(LIMITS)
    expect(page.get_by_role("treeitem", name="limits")).to_have_attribute("aria-selected", "true")


def test_a_changed_key_updates_immediately(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    client.put("app/live", "one")
    page = open_page(nodes.api_url("n3"), key="app/live")
    value = page.get_by_role("textbox", name="Value")
    expect(value).to_have_value("one")
    client.put("app/live", "two")
    expect(value).to_have_value("two")
    expect(page.locator("change-list li")).to_have_count(2)
    client.put("app/beside", "new")
    expect(page.get_by_role("treeitem", name="beside")).to_be_visible()


def test_a_deleted_value_is_restored_from_the_history(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    client.put("app/restored", "worth keeping", content_type="text/plain")
    page = open_page(nodes.api_url("n1"), key="app/restored")
    page.get_by_role("button", name="Delete…").click()
    assert client.get("app/restored").value == b"worth keeping"  # it asks for confirmation
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    expect(page.get_by_text("Deleted.")).to_be_visible()
    page.locator("summary", has_text="deleted").click()
    page.get_by_role("button", name="Restore the deleted value…").click()
    page.get_by_role("dialog").get_by_role("button", name="Save", exact=True).click()
    expect(page.get_by_text("Saved as revision")).to_be_visible()
    assert client.get("app/restored").value == b"worth keeping"


def test_a_value_that_is_too_long_for_a_put_is_restored(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    value = b"x" * ((1 << 20) + 1)  # etcd's API stores it
    client.txn(success=[{"put": {"key": "app/long", "value": value}}])
    client.delete("app/long")
    page = open_page(nodes.api_url("n1"), key="app/long")
    page.locator("summary", has_text="deleted").click()
    page.get_by_role("button", name="Restore the deleted value…").click()
    page.get_by_role("dialog").get_by_role("button", name="Save", exact=True).click()
    expect(page.get_by_text("Saved as revision")).to_be_visible()
    assert client.get("app/long").value == value


def test_an_unsaved_edit_survives_navigation(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    page = open_page(nodes.api_url("n1"), key="app/limits")
    page.get_by_role("textbox", name="Value").fill("{}")
    page.get_by_role("link", name="Cluster").click()
    expect(page.get_by_role("heading", name="Members")).to_be_visible()
    page.go_back()
    expect(page.get_by_role("textbox", name="Value")).to_have_value("{}")
    expect(page.get_by_text("Your changes are not saved yet.")).to_be_visible()


def test_an_invalid_edit_survives_concurrent_writes(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    page = open_page(nodes.api_url("n1"), key="app/limits")
    value = page.get_by_role("textbox", name="Value")
    value.fill('{"requests": 8')
    client.put("app/limits", "{}", content_type="application/json")
    expect(page.get_by_text(f"{CONFLICT}.")).to_be_visible()
    expect(value).to_have_value('{"requests": 8')


def test_creating_a_key_never_overwrites_one(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    client.delete_prefix("new/")
    page = open_page(nodes.api_url("n1"))
    page.get_by_role("button", name="New key").click()
    page.get_by_role("textbox", name="Name").fill("new/key")
    page.keyboard.press("Enter")
    expect(page.get_by_text("This key does not exist yet.")).to_be_visible()
    edit(page, "value")
    expect(page.get_by_text("Saved as revision")).to_be_visible()
    assert client.get("new/key").value == b"value"


def test_many_keys_are_paged_and_searched_on_demand(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    names = (name for n in range(1500) for name in (f"many/{n:04}-{n % 7}", f"many/{n:04}/x"))
    client.batch(({"op": "put", "key": name, "value": ""} for name in names), lambda result: None)
    page = open_page(nodes.api_url("n1"))
    page.get_by_role("treeitem", name="many/").click()
    rows = page.get_by_role("group").get_by_role("treeitem")
    expect(rows).to_have_count(201)
    rows.last.click()
    expect(rows).to_have_count(401)
    page.get_by_role("searchbox").fill("1234-")
    expect(page.get_by_role("link", name="many/1234-2")).to_be_visible()


def test_a_search_follows_a_rename(nodes: LocalCluster, client: SyncClient, open_page: OpenPage) -> None:
    client.put("app/sought-before", "")
    page = open_page(nodes.api_url("n1"), key="app/sought-before")
    page.get_by_role("searchbox").fill("sought")
    expect(page.locator(".found a")).to_have_text(["app/sought-before"])
    page.get_by_role("button", name="Rename…").click()
    page.get_by_role("textbox", name="New name").fill("app/sought-after")
    page.keyboard.press("Enter")
    expect(page.locator(".found a")).to_have_text(["app/sought-after"])


def test_the_history_continues_within_a_revision_and_ends(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    client.batch(({"key": f"paged/{n}", "value": ""} for n in range(60)), lambda result: None)
    client.delete_prefix("paged/")  # one revision
    page = open_page(nodes.api_url("n1"), view="changes")
    page.get_by_label("Key prefix").fill("paged/")
    page.keyboard.press("Enter")
    more = page.get_by_role("button", name="Show more")
    for rows in (50, 100):
        expect(page.locator("summary")).to_have_count(rows)
        more.click()
    expect(page.locator("summary")).to_have_count(120)
    expect(more).to_be_hidden()
    assert len(set(page.locator("summary").all_inner_texts())) == 120
    expect(page.get_by_text("may be missing")).to_have_count(0)


def test_show_more_says_when_it_skips_the_rest_of_a_revision(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    client.batch(({"op": "put", "key": f"cut/{n}", "value": ""} for n in range(60)), lambda result: None)
    client.delete_prefix("cut/")
    page = open_page(nodes.api_url("n1"), view="changes")
    page.get_by_label("Key prefix").fill("cut/")
    page.keyboard.press("Enter")
    expect(page.locator("summary")).to_have_count(50)
    # The node's limit on a page, in items or bytes, allows no more than these.
    page.route(
        "**/v1/history?*",
        lambda route: route.continue_(url=route.request.url.replace("limit=100", "limit=50")),
    )
    page.get_by_role("button", name="Show more").click()
    expect(page.locator("summary")).to_have_count(100)
    assert "may be missing" in page.locator("change-list li").nth(49).inner_text()


def test_a_slow_refresh_does_not_undo_show_more(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    client.batch(({"op": "put", "key": f"slow/{n:03}", "value": ""} for n in range(201)), lambda result: None)
    page = open_page(nodes.api_url("n1"))
    page.get_by_role("treeitem", name="slow/").click()
    rows = page.get_by_role("group").get_by_role("treeitem")
    expect(rows.last).to_have_text("Show more")
    held = []
    page.route(re.compile(r"prefix=slow.*limit=200\b"), lambda route: held.append(route), times=1)
    client.put("slow/000", "changed")
    # Playwright runs the route's handler only during a call.
    wait_until(lambda: page.evaluate("true") and held, "a refresh of the folder")
    rows.last.click()
    with page.expect_response(held[0].request.url):
        held[0].continue_()
    client.put("slow/0000", "")
    expect(page.get_by_role("treeitem", name="0000")).to_be_visible()
    expect(rows.last).to_have_text("200")


def test_the_tree_supports_keyboard_navigation(
    nodes: LocalCluster, client: SyncClient, open_page: OpenPage
) -> None:
    client.put("walk/in/deep", "found")
    page = open_page(nodes.api_url("n1"))
    folder, inner, key = (page.get_by_role("treeitem", name=name) for name in ("walk/", "in/", "deep"))
    folder.focus()
    for parent, child in ((folder, inner), (inner, key)):
        expect(parent).to_be_focused()
        page.keyboard.press("ArrowRight")  # expands it
        expect(child).to_be_visible()
        page.keyboard.press("ArrowRight")  # moves to its first child
    expect(key).to_be_focused()
    page.keyboard.press("Enter")
    expect(page.get_by_role("textbox", name="Value")).to_have_value("found")


def test_delete_keeps_a_value_that_was_written_while_its_dialog_was_open(nodes, client, open_page) -> None:
    page = open_page(nodes.api_url("n1"), key="app/limits")
    page.get_by_role("button", name="Delete…").click()
    client.put("app/limits", "theirs")
    expect(page.locator("textarea")).to_have_value("theirs")
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    expect(page.get_by_text("Not deleted: another client changed")).to_be_visible()
    assert client.get("app/limits").value == b"theirs"


def test_a_write_is_reported_as_failed_only_if_no_attempt_can_be_applied(nodes, client, open_page) -> None:
    def problem(status, outcome="not_applied", **more):
        body = {"code": "any", "detail": "reason", "outcome": outcome, "retryable": status > 500, **more}
        return {"status": status, "json": body}

    def respond(route: Route) -> None:
        route.fulfill(**responses.pop(0)) if route.request.method == "PUT" else route.continue_()

    page, responses = open_page(nodes.api_url("n1"), key="app/limits"), []
    page.route("**/v1/kv?*", respond)
    for attempts, verdict in (
        ([problem(504, "unknown"), problem(403)], "It is unknown"),
        ([problem(503), problem(403)], "Not saved"),
        ([{"status": 502, "body": "Bad Gateway"}, {"status": 401}], "It is unknown"),
        ([problem(504, "unknown"), problem(403, settled=True)], "Not saved"),
        ([{"status": 200, "body": '{"revis', "headers": FROM_NODE}, problem(403)], "It is unknown"),
        ([{"status": 200, "json": {"status": "maintenance"}}, problem(403)], "It is unknown"),
        ([{"status": 413, "body": "Too Large"}], "Not saved"),
    ):
        responses += attempts
        edit(page, "1")
        expect(page.locator("key-page > .note")).to_contain_text(verdict)
        assert responses == []
