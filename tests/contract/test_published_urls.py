"""A redirect leads to a URL on the client's side of a port mapping."""

import pytest

from raftkv.api.http import http1
from raftkv.api.pipeline.published import published_url
from raftkv.config.kinds import PUBLISHED_URLS
from tests.contract.conftest import start_node

URLS = {"n1": "http://127.0.0.1:8400", "n2": "http://127.0.0.1:8410"}
GATEWAY = "172.18.0.1"


@pytest.mark.parametrize(
    ("host", "client", "is_published"),
    [
        ("127.0.0.1:8400", GATEWAY, True),
        ("localhost:8400", GATEWAY, True),
        ("n1:8400", "172.18.0.5", False),
        ("127.0.0.1:8400", "127.0.0.1", False),
        ("127.0.0.1:9000", GATEWAY, False),
        ("[:port", GATEWAY, False),
    ],
)
def test_only_a_client_of_the_published_url_gets_the_leaders(host, client, is_published):
    assert published_url(URLS, "n1", "n2", host, client) == (URLS["n2"] if is_published else None)
    assert published_url(URLS, "n1", "unpublished", host, client) is None


@pytest.mark.interpreted
async def test_a_follower_redirects_each_client_within_its_own_network(limits, monkeypatch):
    monkeypatch.setattr(http1, "address_of", lambda _: GATEWAY)
    node = await start_node(limits, route="redirect", published_urls=URLS.items())
    node.consensus.follow("n2", "http://n2:8400")
    for host, url in (("localhost:8400", URLS["n2"]), ("n1:8400", "http://n2:8400")):
        reply = await node.http.raw(f"DELETE /v1/kv/a HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
        assert (reply.status, reply.headers["location"]) == (307, f"{url}/v1/kv/a")
        assert reply.headers["raftkv-leader"] == url
    await node.close()


def test_a_port_that_docker_chooses_does_not_stop_the_node():
    assert PUBLISHED_URLS.parse(f"n1=http://127.0.0.1:0, n2={URLS['n2']}") == (("n2", URLS["n2"]),)
