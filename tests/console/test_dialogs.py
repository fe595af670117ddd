"""There is at most one dialog. It belongs to its view, shows that it is working, and its default button
loses nothing."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest
from playwright.sync_api import expect

from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.console.browser import choose_from_menu, sign_in, visit
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until

KEY, FOLDER = "keys/d%2Fkey", "keys/d%2F"
REFUSAL = {"code": "forbidden", "detail": "refused by the test", "retryable": False}
FILE = {"name": "a.txt", "mimeType": "text/plain", "buffer": b"uploaded"}


@dataclass(frozen=True)
class Dialog:
    view: str
    opener: str
    confirm: str | None = None  # the button that writes
    fields: dict[str, str] = field(default_factory=dict)
    enter_writes: bool = False  # Its default button writes without further input, and that loses nothing.
    draft: bool = False
    conflict: bool = False


DIALOGS = {
    "new key": Dialog(KEY, "New key"),
    "curl": Dialog(KEY, "Copy as curl…"),
    "save": Dialog(KEY, "Save…", "Save", enter_writes=True, draft=True),
    "compare": Dialog(KEY, "Compare…", "Save yours instead", draft=True, conflict=True),
    "restore": Dialog(KEY, "Restore this value…", "Save", draft=True),
    "upload": Dialog(KEY, "Upload…", "Save", draft=True),
    "delete": Dialog(KEY, "Delete…", "Delete"),
    "ttl": Dialog(KEY, "Set TTL…", "Set TTL", {"Delete this key after": "5"}),
    "rename": Dialog(KEY, "Rename…", "Rename", {"New name": "d/other"}),
    "duplicate": Dialog(KEY, "Duplicate…", "Duplicate", enter_writes=True),
    "delete folder": Dialog(FOLDER, "Delete folder…", "Delete"),
    "revoke lease": Dialog("locks", "Revoke lease", "Revoke lease"),
    "new quota": Dialog("usage", "New prefix quota", "Save", {"Prefix": "other/", "Keys": "1"}),
    "token quota": Dialog("usage", "New token quota"),
    "edit quota": Dialog("usage", "Edit the quota of d/", "Remove the quota", enter_writes=True),
    "new role": Dialog("tokens", "New role", "Save", {"Name": "other", "Prefix": "d/"}),
    "edit role": Dialog("tokens", "Edit the role spare", "Save", enter_writes=True),
    "delete role": Dialog("tokens", "Delete the role spare", "Delete"),
    "new token": Dialog("tokens", "New token", "Create", {"Name": "fresh", "Prefix": "d/"}),
    "revoke": Dialog("tokens", "Revoke spare", "Revoke"),
}
IN_THE_MENU = ("Copy as curl…", "Upload…", "Set TTL…", "Duplicate…")
IN_EVERY_RUN = ("compare", "delete", "delete folder", "new token")  # The others are soak tests.


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("console")
    with LocalCluster(folder, nodes=1, base_port=find_base_port(1), auth=True) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        yield cluster


@pytest.fixture
def admin(nodes):
    with SyncClient(nodes.api_urls(), token=nodes.token) as client:
        client.delete_prefix("d/")
        client.put("d/key", "old")
        yield client


@pytest.fixture
def console(nodes, admin, open_page):
    """Opens a view, from which Back leads to the root folder: another page of the keys view."""

    def open_view(view, token=nodes.token):
        page = open_page(nodes.api_url("n1"))
        sign_in(page, token)
        page.locator("keys-view").wait_for()
        page.evaluate(f"location.hash = '#/{view}'")
        return page

    return open_view


def hold_writes(page):
    held = []
    page.route(
        "**/v1/**", lambda route: route.fallback() if route.request.method == "GET" else held.append(route)
    )
    return held


def wait_for_user(page):
    page.wait_for_function("() => !document.querySelector('dialog progress')")


def go_back_in_vain(page):
    url = page.url
    page.evaluate("new Promise((done) => (addEventListener('hashchange', () => done()), history.back()))")
    assert page.evaluate("location.href") == url


def prepare(case, admin, console):
    if case.view == "tokens":
        admin.set_role("spare", [("read", "d/")])
        if all(token["name"] != "spare" for token in admin.tokens()):
            admin.create_token("spare", [("read", "d/")])
    elif case.view == "usage":
        admin.set_prefix_quota("d/", keys_max=100)
    elif case.view == "locks":
        admin.put("d/brief", "", ttl_s=600)
    page = console(case.view)
    page.on("filechooser", lambda chooser: chooser.set_files(FILE))
    if case.draft:
        page.get_by_role("textbox", name="Value").fill("draft")
    if case.conflict:
        admin.put("d/key", "theirs")
    return page


@pytest.mark.parametrize(
    "name", [name if name in IN_EVERY_RUN else pytest.param(name, marks=pytest.mark.soak) for name in DIALOGS]
)
def test_a_dialog_survives_double_clicks_repeated_enter_and_back(admin, console, name):
    case = DIALOGS[name]
    page = prepare(case, admin, console)
    dialog, held = page.locator("dialog"), hold_writes(page)

    def opener():
        if case.opener in IN_THE_MENU:
            page.get_by_role("button", name="More", exact=True).click()
        elif name == "restore" and not page.locator("details[open]").count():
            page.locator("summary").first.click()
        return page.get_by_role("button", name=case.opener).first

    opener().dblclick()
    wait_for_user(page)
    assert dialog.count() == 1
    assert page.locator("dialog :focus").count() == 1
    page.go_back()
    expect(dialog).to_have_count(0)
    page.go_forward()

    opener().press("Enter")
    wait_for_user(page)
    page.keyboard.press("Enter")
    if case.enter_writes:
        wait_until(lambda: page.evaluate("true") and held)  # Playwright calls handlers only during a call.
        page.keyboard.press("Enter")
        held.pop().fulfill(status=403, json=REFUSAL)
        expect(page.get_by_text(REFUSAL["detail"])).to_be_visible()
    wait_for_user(page)
    for _ in range(2):  # The first may close the list that Enter has opened in a select.
        page.keyboard.press("Escape")
    expect(dialog).to_have_count(0)
    assert held == []
    if case.draft:
        expect(page.get_by_role("textbox", name="Value")).to_have_value("draft")
    if not case.confirm:
        return

    opener().click()
    for label, text in case.fields.items():
        dialog.get_by_label(label, exact=True).fill(text)
    dialog.get_by_role("button", name=case.confirm, exact=True).dblclick()
    expect(dialog.get_by_text("Working…")).to_be_visible()
    for key in ("Enter", "Escape", "Escape"):
        page.keyboard.press(key)
    go_back_in_vain(page)
    wait_until(lambda: page.evaluate("true") and held)
    expect(dialog.get_by_text("Working…")).to_be_visible()
    with page.expect_response(lambda response: response.request.method != "GET") as write:
        held.pop().continue_()
    assert write.value.ok
    wait_for_user(page)
    assert (held, dialog.count()) == ([], name == "new token")


@pytest.mark.soak
def test_the_handover_survives_double_clicks_repeated_enter_and_back(nodes, admin, console):
    leaver = admin.create_token("leaver", [("admin", "d/")])
    with SyncClient(nodes.api_urls(), token=leaver["token"]) as client:
        kept = client.create_token("kept-on", [("read", "d/")])
    page = console("tokens")
    step = page.get_by_role("dialog", name="Take over these tokens?")

    def open_step():
        page.get_by_role("button", name="Revoke leaver").dblclick()
        page.get_by_role("button", name="Hand them over").dblclick()
        expect(step).to_be_visible()

    open_step()
    page.go_back()
    expect(page.locator("dialog")).to_have_count(0)
    page.go_forward()

    open_step()
    for _ in range(3):  # These cancel it, open the first step again, and cancel that.
        page.keyboard.press("Enter")
        wait_for_user(page)
    expect(page.locator("dialog")).to_have_count(0)
    assert {token["id"]: token["ends_with"] for token in admin.tokens()}[kept["id"]] == leaver["id"]

    open_step()
    held = hold_writes(page)
    step.get_by_role("button", name="Hand over and revoke").dblclick()
    for method in ("POST", "DELETE"):
        wait_until(lambda: page.evaluate("true") and held)
        page.keyboard.press("Enter")
        go_back_in_vain(page)
        assert [route.request.method for route in held] == [method]
        held.pop().continue_()
    expect(page.get_by_text("Revoked leaver.")).to_be_visible()
    assert kept["id"] in [token["id"] for token in admin.tokens()]


@pytest.mark.soak
def test_the_offer_of_a_command_survives_double_clicks_repeated_enter_and_back(admin, console):
    admin.batch(({"key": f"many/{n}", "value": ""} for n in range(200)), lambda _: None)
    page = console("keys/many%2F")
    step = page.get_by_role("dialog", name="Use the command line")
    page.get_by_role("button", name="Duplicate…").click()
    page.get_by_role("button", name="Duplicate", exact=True).dblclick()
    expect(step).to_contain_text("raftkv kv cp")
    page.go_back()
    expect(page.locator("dialog")).to_have_count(0)
    page.go_forward()

    page.get_by_role("button", name="Delete folder…").click()
    page.get_by_role("button", name="Delete", exact=True).click()
    undo = page.get_by_role("button", name="Undo", exact=True)
    for _ in range(2):  # Closing it leaves Undo, which shows the command again.
        undo.dblclick()
        expect(step).to_contain_text("raftkv kv revert")
        page.keyboard.press("Enter")
        expect(page.locator("dialog")).to_have_count(0)


def test_only_done_closes_the_secret(nodes, console):
    page = console("tokens")
    page.get_by_role("button", name="New token").click()
    page.get_by_label("Prefix").fill("d/")
    page.get_by_label("Name").fill("kept")
    page.keyboard.press("Enter")
    secret = page.get_by_role("textbox", name="Token")
    expect(secret).to_be_focused()
    for key in ("Enter", "Enter", "Escape", "Escape"):
        page.keyboard.press(key)
    go_back_in_vain(page)
    with SyncClient(nodes.api_urls(), token=secret.input_value()) as client:
        assert client.get("d/key").value == b"old"
    page.get_by_role("button", name="Done").click()
    page.go_back()
    expect(page.locator("keys-view")).to_be_visible()


def test_a_repetition_does_not_answer_the_question_that_it_opened(console):
    page = console(KEY)
    page.get_by_role("textbox", name="Value").fill("draft")
    page.get_by_role("button", name="Save…").focus()
    for _ in range(3):
        page.keyboard.down("Enter")  # The key is held down.
    page.keyboard.up("Enter")
    box = page.get_by_role("button", name="Save", exact=True).bounding_box()
    page.mouse.move(box["x"] + 5, box["y"] + 5)
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)
    assert page.locator("dialog fieldset:enabled").count() == 1
    page.keyboard.press("Enter")
    expect(page.get_by_text("Saved as revision")).to_be_visible()


def test_a_dialog_that_is_still_loading_ends_with_its_view(console):
    page, held = console(FOLDER), []
    expect(page.locator(".facts")).to_have_text("1 key")
    page.route("**/v1/usage?*", lambda route: held.append(route), times=1)
    page.get_by_role("button", name="Delete folder…").click()
    expect(page.locator("dialog")).to_contain_text("Loading…")
    page.go_back()
    expect(page.locator("h2.path")).to_have_text("All keys")
    assert page.locator("dialog").count() == 0


def test_a_folder_says_what_undo_cannot_restore(admin, console):
    page = console(FOLDER)
    page.get_by_role("button", name="Delete folder…").dblclick()
    expect(page.locator("dialog")).to_contain_text(
        "locks and elections in this folder end. Undo can’t restore"
    )
    page.get_by_role("button", name="Delete", exact=True).dblclick()
    page.get_by_text("Deleted 1 key.").get_by_role("button", name="Undo").click()
    expect(page.get_by_text("Restored 1 key.")).to_be_visible()
    assert admin.get("d/key").value == b"old"


def test_a_rejected_upload_keeps_the_draft(console):
    page = console(KEY)
    page.get_by_role("textbox", name="Value").fill("draft")
    page.on("filechooser", lambda chooser: chooser.set_files(FILE | {"mimeType": "application/json"}))
    choose_from_menu(page, "Upload…")
    expect(page.locator("dialog")).to_contain_text("Not valid JSON")
    page.keyboard.press("Enter")
    expect(page.get_by_role("textbox", name="Value")).to_have_value("draft")


def test_delegated_tokens_show_their_limit_and_identity(nodes, admin, console):
    head = admin.create_token("head", [("admin", "d/")], rate=500)
    with SyncClient(nodes.api_urls(), token=head["token"]) as client:
        twins = [client.create_token("twin", [("admin", "d/team/")], rate=rate) for rate in (0, 400)]
    page = console("tokens")
    limits = [page.locator(f'[data-name="{twin["id"]}"] [data-column="Rate limit"]') for twin in twins]
    expect(limits[0]).to_have_text("500/s per node, shared with head")
    expect(limits[1]).to_have_text("400/s per node")
    page.get_by_role("row", name=twins[1]["id"]).get_by_role("button").click()
    expect(page.locator("dialog")).to_contain_text(twins[1]["id"])
    page.keyboard.press("Escape")

    page.get_by_role("button", name="Revoke head").click()
    page.get_by_role("button", name="Hand them over").dblclick()
    expect(page.get_by_role("dialog", name="Take over these tokens?")).to_be_visible()
    assert twins[1]["id"] in page.locator("dialog").inner_text()
    page.keyboard.press("Enter")
    expect(page.locator("dialog")).to_have_count(0)

    admin.set_token_quota(twins[1]["id"], leases_max=1)
    visit(page, "Usage")
    page.get_by_role("button", name="Edit the quota of token twin").click()
    assert twins[1]["id"] in page.locator("dialog h2").inner_text()

    page = console("tokens", twins[0]["token"])  # It can't list its creator.
    expect(page.get_by_role("row", name=twins[0]["id"])).to_contain_text("its creator’s, if any")
