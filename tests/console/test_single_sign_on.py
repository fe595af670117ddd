"""The console works behind the manual's nginx, and with a client certificate. Other sites can't use the
credentials that the browser attaches by itself."""

import re
from pathlib import Path

import pytest
from playwright.sync_api import expect

from cluster.certificate_authority import Authority
from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.console.accessibility import find_violations
from tests.console.browser import choose_from_menu, sign_in, visit
from tests.console.editing import edit
from tests.deployed.proxy import nginx
from tests.support.local_cluster import LocalCluster

pytestmark = [pytest.mark.soak, pytest.mark.needs("nginx")]

MANUAL = (Path(__file__).parents[2] / "docs/deploy/load-balancers.md").read_text()
SITE, BASIC = re.findall(r"```nginx\n(.*?)```", MANUAL, re.DOTALL)[-2:]
# A login service that admits everyone, and a page of another origin.
NEIGHBOURS = """
server {
    listen 127.0.0.1:4180;
    absolute_redirect off;
    location /oauth2/auth { if ($cookie_session != yes) { return 401; } return 202; }
    location /oauth2/start {
        add_header Set-Cookie "session=yes; Path=/; Secure; SameSite=None"; return 302 $arg_rd;
    }
    location / { default_type text/html; return 200 "<form method=post enctype=text/plain><input name=a>"; }
}
"""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("console")
    with LocalCluster(folder, nodes=1, base_port=find_base_port(1), tls=True, auth=True) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        yield cluster


@pytest.fixture
def client(nodes):
    with SyncClient(nodes.api_urls(), tls=nodes.client_tls, token=nodes.token) as client:
        client.put("app//flag", "old")
        yield client


@pytest.fixture
def port():
    """The proxy's port. Its neighbours have the next one."""
    return find_base_port(1)


@pytest.fixture
def url(request, nodes, port, tmp_path):
    site = SITE + NEIGHBOURS
    if getattr(request, "param", "") == "basic":
        site = re.sub(r"auth_request .*\n.*error_page .*", BASIC, site)
    (tmp_path / "htpasswd").write_text("anna:{PLAIN}secret\n")
    for example, actual in {
        r"10\.0\.0\.\d:8400": f"127.0.0.1:{nodes.api_port('n1')}",
        r":4180\b": f":{port + 1}",
        "listen 443": f"listen 127.0.0.1:{port}",
        "kv.example.com": "localhost",
        "/etc/nginx/tls/tools": f"{nodes.tls_dir}/n1",
        "/etc/nginx/tls/raftkv-": f"{nodes.tls_dir}/",
        "/etc/nginx": str(tmp_path),
    }.items():
        site = re.sub(example, actual, site)
    with nginx(tmp_path / "nginx", site):
        yield f"https://127.0.0.1:{port}/kv"


def check_only_the_console_writes(page, url, port, client):
    page.evaluate("location.hash = '#/keys/app//flag'")
    expect(page.get_by_role("textbox", name="Value")).to_have_value("old")
    client.put("app//flag", "watched")
    expect(page.get_by_role("textbox", name="Value")).to_have_value("watched")
    edit(page, "new")
    expect(page.get_by_text("Saved as revision")).to_be_visible()
    choose_from_menu(page, "Copy as curl…")
    expect(page.get_by_role("group", name="Read it")).to_contain_text(f"{url}/v1/kv?")

    for host in ("127.0.0.1", "localhost"):  # the node's own host, and another one
        page.goto(f"http://{host}:{port + 1}/")
        submit = "(form, action) => Object.assign(form, { action }).submit()"
        page.locator("form").evaluate(submit, f"{url}/v1/kv?key=app//flag&op=append")
        expect(page.locator("body")).to_contain_text("foreign_origin")  # so the login was accepted
    assert client.get("app//flag").value == b"new"


@pytest.mark.parametrize("url", ["cookie", "basic"], indirect=True)
def test_a_login_proxy_under_a_sub_path(nodes, url, port, client, open_page):
    page = open_page(
        url, ignore_https_errors=True, http_credentials={"username": "anna", "password": "secret"}
    )
    sign_in(page, nodes.token)
    check_only_the_console_writes(page, url, port, client)


def test_commands_use_the_advertised_urls_under_a_sub_path(nodes, url, open_page):
    page = open_page(url, ignore_https_errors=True)
    sign_in(page, nodes.token)
    visit(page, "Cluster")
    expect(page.get_by_text("This node, n")).to_be_visible()
    line = page.evaluate("""async () => {
        const address = new URL('commands.js', document.querySelector('script[type=module]').src);
        return (await import(address)).commandLine('doctor');
    }""")
    assert line == f"raftkv doctor --endpoints {','.join(nodes.api_urls())}"


def test_an_expired_login_keeps_the_token_and_the_edit(nodes, url, client, open_page):
    page = open_page(url, key="app//flag", ignore_https_errors=True)
    sign_in(page, nodes.token)
    page.get_by_role("textbox", name="Value").fill("draft")
    page.get_by_role("button", name="Save…").click()
    page.context.clear_cookies()
    page.get_by_role("button", name="Save", exact=True).click()
    expect(page.locator("key-page > .note")).to_contain_text("in a new tab")  # A reload would lose the edit.
    page.get_by_role("link", name="Log in again").click()
    expect(page.locator("#warning")).to_be_hidden()
    expect(page.get_by_role("textbox", name="Value")).to_have_value("draft")


def test_the_api_view_sends_requests_under_a_sub_path(nodes, url, client, open_page):
    page = open_page(url, ignore_https_errors=True)
    page.goto(f"{url}/console/reference#forbidden")
    sign_in(page, nodes.token)
    expect(page.locator("#forbidden")).to_be_in_viewport()
    page.get_by_text("Read one key", exact=True).click()
    page.get_by_label("key", exact=True).fill("app//flag")
    page.get_by_role("button", name="Send").click()
    expect(page.locator(".form pre")).to_contain_text(re.compile(r"200 OK.*old$", re.DOTALL))
    assert find_violations(page) == []


@pytest.mark.usefixtures("url")
def test_a_client_certificate_signs_in(port, open_page, tmp_path):
    authority = Authority.generate("clients")
    anna, (ca, _) = authority.client("anna"), authority.pair.write(tmp_path, "clients")
    options = {"tls": True, "auth": True, "extra_args": [f"--tls-client-ca={ca}"]}
    with LocalCluster(tmp_path / "data", nodes=1, base_port=find_base_port(1), **options) as cluster:
        cluster.start_all()
        url, tls = cluster.api_url("n1"), cluster.client_tls
        tls.load_cert_chain(*anna.write(tmp_path, "anna"))
        cluster.wait_ready()
        with SyncClient(url, tls=tls, token=cluster.token) as client:
            client.create_token("anna", [("admin", "app/")], identity=("certificate", "anna"))
            client.put("app//flag", "old")
            certificates = [{"origin": url, "cert": anna.certificate, "key": anna.key}]
            page = open_page(url, ignore_https_errors=True, client_certificates=certificates)
            check_only_the_console_writes(page, url, port, client)
