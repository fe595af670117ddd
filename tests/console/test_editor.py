"""The editor never loses a draft, and its notes and buttons follow its state, in Chromium and in Firefox."""

from __future__ import annotations

import json

import pytest

from cluster.local import find_base_port
from tests.console.firefox import firefox
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until

UNSAVED = "Your changes are not saved yet."
CONFLICT = "Another client changed this key.Compare…"
RECORD_ERRORS = """void (window.errors = [], ['error', 'unhandledrejection'].forEach((type) =>
    addEventListener(type, ({ message, reason }) => reason?.name === 'AbortError' ||
        window.errors.push(message ?? reason.message))))"""
HOLD_HISTORY = """void ((fetch, released) => {
    window.fetch = async (url, options) => (url.includes('/history') && await released, fetch(url, options));
})(window.fetch.bind(window), new Promise((resolve) => (window.release = resolve)))"""


class Tab:
    """Acts through real clicks and keystrokes, with the methods that both browsers' pages have."""

    def __init__(self, page, url):
        self.page, self.url = page, url

    def open(self, key, value):
        self.page.goto(f"{self.url}/#/keys/{key}")
        self.page.evaluate(RECORD_ERRORS)
        self.shows("key-page .buttons", False, "hidden")
        self.holds(value)

    def press(self, label):
        self.page.click(f'(//dialog | //body[not(dialog)])//button[.="{label}"][not(@disabled)]')

    def append(self, text):
        self.page.click("//textarea")
        self.page.keyboard.press("Control+End")
        self.page.keyboard.type(text)

    def save(self):
        self.press("Save…")
        self.press("Save")
        self.shows("key-page > .note .good", "Saved as revision", "textContent.slice(0, 17)")

    def shows(self, selector, expected, part="textContent"):
        expression = f"document.querySelector({json.dumps(selector)})?.{part} ?? null"
        wait_until(lambda: self.page.evaluate(expression) == expected, f"{expression} is not {expected!r}")

    def says(self, note):
        self.shows("key-page > .note", note)

    def holds(self, value):
        self.shows("textarea", value, "value")


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("console"), nodes=1, base_port=find_base_port(1)) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        yield cluster


@pytest.fixture(scope="module")
def firefox_page(tmp_path_factory):
    with firefox(tmp_path_factory.mktemp("firefox")) as page:
        yield page


@pytest.fixture(
    params=[
        pytest.param("chromium", marks=pytest.mark.needs("chromium")),
        pytest.param("firefox", marks=[pytest.mark.needs("firefox-esr"), pytest.mark.soak]),
    ]
)
def tab(request, nodes, client):
    client.delete_prefix("e/")
    client.put("e/key", "old", content_type="text/plain")
    if request.param == "firefox":
        page = request.getfixturevalue("firefox_page")
        page.goto("about:blank")
    else:
        page = request.getfixturevalue("open_page")(nodes.api_url("n1"), permissions=["clipboard-write"])
    yield Tab(page, nodes.api_url("n1"))
    assert page.evaluate("window.errors") == []


def test_notes_last_only_while_they_are_true(tab, client):
    tab.open("e/key", "old")
    tab.append("1")
    tab.says(UNSAVED)
    tab.page.keyboard.press("Backspace")
    tab.says("")
    tab.append("1")
    tab.save()
    tab.append("2")
    tab.says(UNSAVED)
    client.put("e/key", "theirs", content_type="text/plain")
    tab.says(CONFLICT)
    tab.press("Undo changes")
    tab.says("")
    tab.holds("theirs")
    tab.append("3")
    tab.save()
    client.put("e/key", "later")
    tab.shows("key-page > .note", "Changed at", "textContent.slice(0, 10)")


def test_erasing_an_edit_after_a_conflict_shows_the_stored_value(tab, client):
    tab.open("e/key", "old")
    tab.append("1")
    client.put("e/key", "theirs")
    tab.says(CONFLICT)
    tab.page.keyboard.press("Backspace")
    tab.holds("theirs")
    tab.press("Delete…")
    tab.press("Delete")
    tab.says("Deleted.Undo")
    assert list(client.list("e/")) == []


def test_repeated_enter_in_a_conflict_loses_neither_value(tab, client):
    tab.open("e/key", "old")
    tab.append("1")
    tab.press("Save…")
    client.put("e/key", "theirs")
    tab.page.keyboard.press("Enter")
    for title in ("Another client changed this key", None, "Another client changed this key"):
        tab.shows("dialog h2", title)
        tab.page.keyboard.press("Enter")
    tab.says(CONFLICT)
    tab.holds("old1")
    assert client.get("e/key").value == b"theirs"


def test_an_invalid_draft_can_be_compared_and_then_corrected(tab, client):
    client.put("e/key", "1", content_type="application/json")
    tab.open("e/key", "1")
    tab.append("x")
    client.put("e/key", "2", content_type="application/json")
    tab.press("Compare…")
    tab.shows("dialog footer", "Take theirsCancel")
    tab.page.keyboard.press("Escape")
    tab.append("")
    tab.page.keyboard.press("Control+a")
    tab.page.keyboard.type("5")
    tab.shows(".verdict", "Valid JSON")
    tab.says(CONFLICT)


def test_only_a_confirmed_restore_ends_the_draft(tab, client):
    client.put("e/key", "new", content_type="text/plain")
    tab.open("e/key", "new")
    tab.append("1")
    tab.page.click("(//summary)[2]")
    tab.press("Restore this value…")
    tab.shows("dialog .bad", "This discards your unsaved changes.")
    tab.page.keyboard.press("Enter")
    tab.shows("dialog", None)
    tab.holds("new1")
    tab.press("Restore this value…")
    tab.press("Save")
    tab.holds("old")
    assert client.get("e/key").value == b"old"


def test_a_key_that_is_gone_is_not_called_changed(tab, client):
    tab.open("e/key", "old")
    tab.append("1")
    client.touch("e/key", ttl_s=0.1)
    tab.says("This key has expired.Compare…")
    tab.press("Save…")
    tab.press("Save yours instead")
    tab.shows("dialog", None)
    assert client.get("e/key").value == b"old1"
    client.delete("e/key")
    tab.says("This key has been deleted. ")


def test_a_draft_follows_its_folder(tab, client):
    client.put("e/from/key", "old")
    tab.open("e/from/key", "old")
    tab.append("1")
    tab.page.click('//h2/a[.="from/"]')
    tab.shows("folder-page .facts", "1 key")
    tab.press("Rename…")
    tab.page.keyboard.press("Control+a")
    tab.page.keyboard.type("e/to\n")
    tab.shows("h2.path", "e/to/")
    tab.page.click('//td//a[.="key"]')
    tab.says(UNSAVED)
    tab.save()
    assert {item.key: item.value for item in client.list("e/")} == {"e/key": b"old", "e/to/key": b"old1"}


def test_typing_while_a_new_key_loads_is_kept(tab, client):
    client.put("e/taken", "theirs")
    tab.open("e/key", "old")
    for name, note in (("fresh", UNSAVED), ("taken", "This key already exists.Compare…")):
        tab.page.evaluate(HOLD_HISTORY)
        tab.press("New key")
        tab.page.keyboard.type(f"{name}\ntyped")
        tab.page.evaluate("window.release()")
        tab.shows("key-page .buttons", False, "hidden")
        tab.says(note)
        tab.holds("typed")


def test_a_second_enter_in_new_key_is_not_part_of_the_value(tab, client):
    tab.open("e/key", "old")
    tab.press("New key")
    tab.page.keyboard.type("fresh\n\none\ntwo")
    tab.save()
    assert client.get("e/fresh").value == b"one\ntwo"


@pytest.mark.parametrize(("shown", "other"), [("LF", "CRLF"), ("CRLF", "LF")])
def test_only_the_user_changes_the_line_endings(tab, client, shown, other):
    ending = {"LF": "\n", "CRLF": "\r\n"}
    client.put("e/key", f"a{ending[shown]}")
    tab.open("e/key", "a\n")
    tab.shows("value-editor label:last-of-type select", shown, "value")
    tab.append("")
    tab.page.evaluate(f"navigator.clipboard.writeText({json.dumps(f'b{ending[other]}')})")
    tab.page.keyboard.press("Control+a")
    tab.page.keyboard.press("Control+v")
    tab.holds("b\n")
    tab.save()
    assert client.get("e/key").value == f"b{ending[shown]}".encode()

    tab.page.evaluate("document.querySelector('value-editor label:last-of-type select').focus()")
    tab.page.keyboard.type(other[0])
    tab.press("Save…")
    tab.shows("dialog .difference", f"- ({shown} line endings)\n+ ({other} line endings)\n  b\n  \n")
    tab.press("Save")
    tab.shows("dialog", None)
    assert client.get("e/key").value == f"b{ending[other]}".encode()
