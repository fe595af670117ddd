"""Values in the console: syntax, images, files and TTLs."""

import struct
import zlib
from pathlib import Path

import pytest
import yaml
from playwright.sync_api import expect

from tests.console.browser import choose_from_menu
from tests.console.editing import save

pytestmark = pytest.mark.soak

ROOT = Path(__file__).parents[2]


def png(width, height):
    def chunk(kind, data):
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    header = chunk(b"IHDR", struct.pack(">IIBBBBB", width, height, 8, 0, 0, 0, 0))
    pixels = chunk(b"IDAT", zlib.compress(bytes((width + 1) * height)))
    return b"\x89PNG\r\n\x1a\n" + header + pixels + chunk(b"IEND", b"")


def test_json_and_yaml_are_highlighted_and_checked(nodes, client, open_page):
    page = open_page(nodes.api_url("n1"), key="app/limits")
    expect(page.locator(".code .name")).to_have_text(['"requests"', '"timeout"'])
    client.put("app/settings", "db:\n  port: 5432 # note\n  host: <b>\n")
    page.get_by_role("treeitem", name="settings").click()
    expect(page.get_by_text("No YAML errors found")).to_be_visible()
    expect(page.locator(".code .name")).to_have_text(["db", "port", "host"])
    expect(page.locator(".code .string")).to_have_text(["<b>"])
    page.get_by_role("textbox", name="Value").fill("db:\n  port: 1\n  port: 2\n")
    page.get_by_role("button", name="Save…").click()
    expect(page.get_by_role("dialog")).to_contain_text("Line 3: “port” is a duplicate key")


VALID = [
    "a:\n- 1\n- b: 2\n  c: [x, {y: z}, 'q''s']\nd: http://h:80/#x",
    "a: &x\n  b: !!str 1\nc:\n  <<: *x\n  ? d\n  : e",
    "a: |+\n  x: [\n\n   \ty\nb: >2\n    z\nc: two\n  lines",
    '%YAML 1.1\n---\n"a": "x\n  y"\n...\n---\n- - 1\n  - 2\n-\n- {"k":1, v}',
]
INVALID = {
    "a:\n\tb: 1": 2,
    "a:\n    b: 1\n  c: 2": 3,
    "a: 1\n b: 2": 2,
    "a: b: c": 1,
    "a: 1\nb\nc: 2": 2,
    "a: 1\n- b": 2,
    "- a\nb: 1": 2,
    'a: 1\nb: "open': 2,
    'a: "C:\\dir"': 1,
    "a: 'x' y": 1,
    "a: [1, 2\nb: 3\nc: 4": 3,
    "a: *.example.org": 1,
    "a: @home": 1,
}


def test_the_yaml_check_agrees_with_pyyaml(nodes, open_page):
    page = open_page(nodes.api_url("n1"))

    def problem(text):
        return page.evaluate(
            "async (text) => (await import('/console/yaml.js')).scanYaml(text).problem", text
        )

    files = [*ROOT.glob("*.yml"), *ROOT.glob("cluster/**/*.yml"), *ROOT.glob("helm/raftkv/examples/*.yaml")]
    for text in [*VALID, *(path.read_text() for path in files)]:
        list(yaml.compose_all(text))
        assert problem(text) == "", text
    for text, line in INVALID.items():
        with pytest.raises(yaml.YAMLError):
            list(yaml.compose_all(text))
        assert problem(text).startswith(f"Line {line}:"), text


def test_an_image_is_uploaded_previewed_and_downloaded_unchanged(nodes, client, open_page):
    page = open_page(nodes.api_url("n1"), key="app/logo.png")

    def upload(content):
        with page.expect_file_chooser() as chooser:
            choose_from_menu(page, "Upload…")
        chooser.value.set_files({"name": "logo.png", "mimeType": "image/png", "buffer": content})

    upload(bytes((1 << 20) + 1))
    expect(page.get_by_text("the maximum value size is 1 MiB")).to_be_visible()
    page.keyboard.press("Escape")
    upload(content := png(30, 20))
    page.get_by_role("dialog").get_by_role("button", name="Save", exact=True).click()
    expect(page.get_by_text("Saved as revision")).to_be_visible()
    expect(page.get_by_text("30 × 20 pixels")).to_be_visible()
    stored = client.get("app/logo.png")
    assert (stored.value, stored.content_type) == (content, "image/png")
    with page.expect_download() as download:
        choose_from_menu(page, "Download")
    assert (download.value.suggested_filename, download.value.path().read_bytes()) == ("logo.png", content)


def test_the_preview_of_an_svg_runs_no_script_and_loads_nothing(nodes, client, open_page):
    url = nodes.api_url("n1")
    client.put(
        "app/icon",
        '<svg xmlns="http://www.w3.org/2000/svg" width="8" height="9" onload="sessionStorage.ran = 1">'
        f'<image href="{url}/from-svg"/></svg>',
    )
    page = open_page(url)
    requests = []
    page.on("request", lambda request: requests.append(request.url))
    page.goto(f"{url}/#/keys/app/icon")
    expect(page.get_by_text("8 × 9 pixels")).to_be_visible()
    assert page.get_by_role("img").get_attribute("src").startswith("data:")
    assert page.evaluate("sessionStorage.length") == 0
    assert f"{url}/from-svg" not in requests


def test_a_ttl_is_set_survives_an_edit_and_is_removed(nodes, client, open_page):
    client.put("app/brief", "one")
    page = open_page(nodes.api_url("n2"), key="app/brief")
    choose_from_menu(page, "Set TTL…")
    page.get_by_role("spinbutton").fill("5")
    page.keyboard.press("Enter")
    expect(page.locator(".facts")).to_contain_text("expires in 5 h")
    page.get_by_role("textbox", name="Value").fill("two")
    save(page)
    expect(page.get_by_text("Saved as revision")).to_be_visible()
    assert client.get_item("app/brief").lease
    choose_from_menu(page, "Set TTL…")
    page.get_by_role("button", name="Never expire").click()
    expect(page.locator(".facts")).not_to_contain_text("expires")
    item = client.get_item("app/brief")
    assert (item.value, item.lease) == (b"two", None)
