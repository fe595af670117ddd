"""Duplicate, Rename and Undo in the console, with a team's token."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect

from tests.commands.reverts import suggestion
from tests.console.browser import choose_from_menu, sign_in, visit
from tests.deployed.cluster import LIMITS, deployed

pytestmark = pytest.mark.soak

VALUES = {"text": b"<b>", "sub/\udcff": b"\xff\0"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with deployed(tmp_path_factory.mktemp("deployed"), nodes=1) as cluster:
        yield cluster


@pytest.fixture
def team(cluster):
    team = cluster.add_team("t")
    yield team
    cluster.remove_team(team)


@pytest.fixture
def client(cluster, team):
    with cluster.client(team) as client:
        for name, value in VALUES.items():
            client.put(f"t/a/{name}", value, content_type="a/b")
        yield client


@pytest.fixture
def page(cluster, team, client, open_page):
    page = open_page(cluster.api_url("n1"), key="t/a/", ignore_https_errors=True)
    sign_in(page, team.token)
    return page


def press(page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).dispatch_event("click")


def enter(page, name: str, refusal: str = "") -> None:
    page.get_by_role("textbox", name="New name").fill(name)
    page.keyboard.press("Enter")
    expect(page.get_by_role("dialog") if refusal else page.locator("h2.path")).to_contain_text(
        refusal or name
    )


def under(client, prefix: str) -> dict[str, bytes]:
    return {item.key.removeprefix(prefix): item.value for item in client.list(prefix)}


def test_a_folder_is_duplicated_renamed_deleted_and_restored(client, page):
    client.put("t/a/session", "", ttl_s=1000)
    client.put("t/taken/text", "mine")
    with client.lock("t/a/lock", ttl_s=100):
        press(page, "Rename…")
        enter(page, "t/b", "holds a lock")
        press(page, "Cancel")
        press(page, "Duplicate…")
        enter(page, "t/a/inner", "Neither folder")
        enter(page, "t/taken/", "t/taken/text already exists")
        enter(page, "t/b")
    lease = client.get_item("t/b/session").lease
    assert lease not in (None, client.get_item("t/a/session").lease)
    press(page, "Rename…")
    enter(page, "t/c")
    assert (under(client, "t/b/"), under(client, "t/c/")) == ({}, VALUES | {"session": b""})
    assert client.get_item("t/c/session").lease == lease

    press(page, "Delete folder…")
    press(page, "Delete")
    expect(page.get_by_text("Deleted 3 keys.")).to_be_visible()
    client.put("t/c/text", "mine")
    press(page, "Undo")
    expect(page.get_by_text("Restored 1 key. Skipped 1 key written since")).to_contain_text(
        "1 key with a TTL"
    )
    assert under(client, "t/c/") == VALUES | {"text": b"mine"}
    assert client.get("t/c/sub/\udcff").content_type == "a/b"


def test_a_key_is_renamed_only_if_neither_name_changes_meanwhile(client, page):
    def write_first(route) -> None:
        races.pop()()
        route.continue_()

    races = [
        lambda: client.put("t/a/text", "newer"),
        lambda: client.put("t/new0", "mine"),
        lambda: client.delete("t/a/text"),
    ]
    page.route("**/v1/txn", write_first, times=len(races))
    page.get_by_role("link", name="text").click()
    expect(page.get_by_role("textbox", name="Value")).to_be_visible()
    press(page, "Rename…")
    for name in ("t/new", "t/new0", "t/new"):
        client.put("t/a/text", "older")
        with page.expect_response("**/v1/txn"):
            enter(page, name, "nothing was written")
    enter(page, "t/new")
    press(page, "Delete…")
    press(page, "Delete")
    with page.expect_response("**/v1/txn"):
        press(page, "Undo")
    assert under(client, "t/new") == {"": b"newer", "0": b"mine"}


def test_work_beyond_one_transaction_gets_a_command_that_does_it(cluster, team, client, page):
    def run_shown_command(*options: str) -> None:
        words = suggestion(page.locator("dialog code").inner_text())
        with ThreadPoolExecutor() as pool:  # Playwright occupies this thread's event loop.
            assert pool.submit(cluster.run, *words, *options, team=team).result().returncode == 0
        press(page, "Done")

    count = LIMITS["transaction_operations_max"] - 1 - len(VALUES)
    client.batch(({"key": f"t/a/many/{n}", "value": ""} for n in range(count)), lambda _: None)
    press(page, "Duplicate…")
    enter(page, "t/b")
    client.put("t/b/one too many", "")
    before = under(client, "t/b/")
    press(page, "Delete folder…")
    press(page, "Delete")
    press(page, "Undo")
    run_shown_command("--yes")
    press(page, "Rename…")
    enter(page, "t/it's\t$x", "too large for one transaction")
    run_shown_command()
    assert (under(client, "t/b/"), under(client, "t/it's\t$x/")) == ({}, before)


def test_a_key_is_placed_in_a_folder_unless_the_offer_is_declined(client, page):
    page.get_by_role("link", name="text").click()
    choose_from_menu(page, "Duplicate…")
    enter(page, "t/b/")
    assert under(client, "t/b/") == {"text": VALUES["text"]}
    press(page, "Rename…")
    page.get_by_role("textbox", name="New name").fill("t/c/")
    page.get_by_role("checkbox", name="as t/c/text").uncheck()
    press(page, "Rename")
    expect(page.locator("h2.path")).to_have_text("t/c/")
    assert under(client, "t/c/") == {"": VALUES["text"]}


def test_an_undo_keeps_a_later_deletion(client, page):
    press(page, "Delete folder…")
    press(page, "Delete")
    expect(page.get_by_text("Deleted 2 keys.")).to_be_visible()
    client.put("t/a/text", "mine")
    client.delete("t/a/text")
    press(page, "Undo")
    expect(page.get_by_text("Restored 1 key.")).to_contain_text("t/a/text")


def test_an_undo_does_not_make_a_delayed_job_ready(client, page):
    client.queue("t/a/mail").put("later", delay_s=3600)
    press(page, "Delete folder…")
    press(page, "Delete")
    press(page, "Undo")
    expect(page.get_by_role("dialog")).to_contain_text("could be restored only in part")
    assert under(client, "t/a/") == {}


def test_listings_mark_a_key_while_it_has_a_ttl(client, page):
    badges = page.get_by_title("Has a TTL")
    client.touch("t/a/text", ttl_s=1000)
    expect(badges).to_have_count(2)  # One is in the tree, and one in the table.
    client.touch("t/a/text", no_ttl=True)
    expect(badges).to_have_count(0)


def test_a_large_deletion_builds_only_the_rows_that_are_shown(page):
    visit(page, "Changes")
    built = page.evaluate("""() => {
        const list = document.querySelector('change-list'), row = list.row, keys = [];
        list.row = (change, time) => keys.push(change.key) && row.call(list, change, time);
        list.add(9, Array.from({ length: 1000 }, (_, n) => ({ type: 'delete', key: `${n}` })));
        return keys;
    }""")
    assert built == [str(number) for number in range(800, 1000)]
