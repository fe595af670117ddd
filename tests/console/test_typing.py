"""Keystrokes arrive where the user expects. Playwright's `fill` would hide a misplaced caret."""

from __future__ import annotations

import json

import pytest
from playwright.sync_api import Page, expect

from tests.console.accessibility import find_violations
from tests.console.browser import choose_from_menu, sign_in, visit
from tests.console.editing import save
from tests.console.guarded import admin, nodes
from tests.support.waiting import wait_until

__all__ = ["admin", "nodes"]

pytestmark = pytest.mark.soak


def assert_typed(page: Page, text: str, expected: str) -> None:
    field = page.locator("dialog input:focus")
    field.wait_for()
    page.keyboard.type(text)
    assert field.input_value() == expected
    page.keyboard.press("Escape")
    expect(page.locator("dialog")).to_have_count(0)


def test_typing_continues_a_name_and_replaces_a_number(nodes, admin, open_page) -> None:
    admin.set_prefix_quota("quota/", bytes_max=3 << 20)
    page = open_page(nodes.api_url("n1"), key="app/limits")
    sign_in(page, nodes.token)
    for action, expected in (("Set TTL…", "5"), ("Duplicate…", "app/limits-copy5")):
        choose_from_menu(page, action)
        assert_typed(page, "5", expected)
    for view, action, expected in (
        (None, "New key", "app/5"),
        (None, "Rename…", "app/limits5"),
        ("Usage", "New prefix quota", "5"),
        (None, "Edit the quota of quota/", "5"),
        ("Tokens", "New role", "5"),
        (None, "New token", "5"),
    ):
        if view:
            visit(page, view)
        page.get_by_role("button", name=action).click()
        assert_typed(page, "5", expected)


def test_typing_continues_after_a_rejection(nodes, admin, open_page) -> None:
    page = open_page(nodes.api_url("n1"), key="app/limits")
    sign_in(page, nodes.token)
    page.get_by_role("button", name="Rename…").click()
    page.keyboard.press("Enter")
    expect(page.get_by_text("Choose another name")).to_be_visible()
    assert_typed(page, "2", "app/limits2")


def test_an_edit_outlives_its_token(nodes, admin, open_page) -> None:
    page, prompts = open_page(nodes.api_url("n1"), key="app/draft"), []
    page.on("dialog", lambda prompt: (prompts.append(prompt.type), prompt.dismiss()))
    for word in ("one", "two"):
        created = admin.create_token(word, [("read", "app/"), ("write", "app/")])
        sign_in(page, created["token"])
        page.get_by_role("textbox", name="Value").click()
        page.keyboard.type(word)
        if word == "two":
            page.get_by_role("button", name="Save…").click()
        admin.revoke_token(created["id"])
        expect(page.get_by_role("textbox", name="Token")).to_be_focused()
        expect(page.locator("dialog, key-page")).to_have_count(0)
        assert (page.inner_text("#health"), page.evaluate("sessionStorage.length")) == ("", 0)
    sign_in(page, nodes.token)
    save(page)
    expect(page.get_by_text("Saved as revision")).to_be_visible()
    expect(page.locator("#health")).to_contain_text("tolerates")
    assert (admin.get("app/draft").value, prompts) == (b"onetwo", [])


@pytest.mark.parametrize(
    ("key", "before", "after"),
    [
        ("a.yaml", "".join(f"k{number}: é\n" for number in range(300)) + "a: ", "@home\n" + "#\n" * 300),
        ("a.json", "[" + '"😀",\n' * 300, "]" + "\n" * 300),
        ("long.json", "[" + '"long text without highlighting",\n' * 3100, "]" + "\n" * 3100),
    ],
    ids=["yaml", "json", "long"],
)
def test_an_error_leads_to_its_place(nodes, admin, open_page, key, before, after) -> None:
    admin.put(key, before + after)
    page = open_page(nodes.api_url("n1"), key=key)
    sign_in(page, nodes.token)
    page.get_by_role("button", name="Not valid").click()
    value = page.get_by_role("textbox", name="Value")
    scrolled = value.evaluate("(area) => (area.scrollTop + area.parentNode.scrollTop) / area.scrollHeight")
    assert 0.45 < scrolled < 0.51
    page.keyboard.type("1")
    assert value.input_value() == f"{before}1{after}"
    expect(page.get_by_role("button", name="Not valid")).to_have_count(0)


def test_a_json_error_is_located_at_its_token(nodes, admin, open_page) -> None:
    admin.put("b.json", "{")
    page = open_page(nodes.api_url("n1"), key="b.json")
    sign_in(page, nodes.token)
    expect(page.get_by_role("button", name="Not valid")).to_be_visible()
    assert find_violations(page) == []
    valid = json.dumps({"a": [1e-9, -0.5, {}, [], None, True], 'é"\n': {"b": "\\"}})
    locate = "async (text) => (await import('/console/syntax.js')).problemOffset('json', text)"
    for marked in (
        valid + " ^x",
        '{"a":1,^}',
        '{"a" ^1}',
        "{^a:1}",
        "[1 ^2]",
        "[1^}",
        "[0^1]",
        '[^"\\q"]',
        "[[]^",
    ):
        assert page.evaluate(locate, marked.replace("^", "")) == marked.index("^"), marked


def test_typing_continues_with_the_value_of_a_new_key(nodes, admin, open_page) -> None:
    page = open_page(nodes.api_url("n1"), key="app/limits")
    sign_in(page, nodes.token)
    for name in ("fresh", "fresh"):  # The second time, its page is open already.
        page.get_by_role("button", name="New key").click()
        page.keyboard.type(name)
        page.keyboard.press("Enter")
        expect(page.get_by_role("textbox", name="Value")).to_be_focused()


def test_a_new_key_can_be_named_before_the_editor_has_loaded(nodes, admin, open_page) -> None:
    page, held = open_page(nodes.api_url("n1")), []
    page.route("**/key.js*", lambda route: held.append(route))
    sign_in(page, nodes.token)
    page.get_by_role("button", name="New key").click()
    page.keyboard.type("early")
    expect(page.get_by_role("textbox", name="Name")).to_have_value("early")
    page.keyboard.press("Enter")
    for route in held:
        route.continue_()
    expect(page.get_by_role("textbox", name="Value")).to_be_focused()


def test_a_new_key_that_loads_late_does_not_interrupt_a_search(nodes, admin, open_page) -> None:
    page, held = open_page(nodes.api_url("n1"), key="app/limits"), []
    sign_in(page, nodes.token)
    page.route(lambda url: "key=late" in url and "format=json" in url, lambda route: held.append(route))
    page.get_by_role("button", name="New key").click()
    page.get_by_role("textbox", name="Name").fill("late")
    page.keyboard.press("Enter")
    wait_until(lambda: page.evaluate("true") and held)  # Playwright calls handlers only during a call.
    page.get_by_role("searchbox").click()
    held.pop().continue_()
    expect(page.get_by_role("textbox", name="Value")).to_be_visible()
    expect(page.get_by_role("searchbox")).to_be_focused()
