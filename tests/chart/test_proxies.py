"""Long requests through a real nginx, configured as ingress-nginx would for the chart's Ingresses."""

from __future__ import annotations

import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.local import find_base_port
from raftkv.api.etcd.methods import WATCH, methods
from raftkv.client import SyncClient
from tests.chart.example_values import VALUES
from tests.chart.rendering import Object, objects
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S


def ingresses() -> list[Object]:
    return [manifest for manifest in objects(VALUES["tokens"]) if manifest["kind"] == "Ingress"]


def locations(ingress: Object, node: str) -> Iterator[str]:
    """Yields an nginx `location` block for each path, with the directives that the annotations imply."""
    annotations = {key.partition("/")[2]: value for key, value in ingress["metadata"]["annotations"].items()}
    directives = {
        "client_max_body_size": annotations["proxy-body-size"],
        "proxy_buffering": annotations["proxy-buffering"],
        "proxy_request_buffering": annotations["proxy-request-buffering"],
        "proxy_read_timeout": annotations["proxy-read-timeout"] + "s",
        "grpc_read_timeout": annotations["proxy-read-timeout"] + "s",
        "grpc_send_timeout": annotations["proxy-send-timeout"] + "s",
        "proxy_http_version": "1.1",
    }
    upstream = {"HTTP": f"proxy_pass http://{node}", "GRPC": f"grpc_pass grpc://{node}"}[
        annotations["backend-protocol"]
    ]
    text = "".join(f"{name} {value}; " for name, value in directives.items())
    (rule,) = ingress["spec"]["rules"]
    for path in rule["http"]["paths"]:
        yield f"location {path['path'].rstrip('/')}/ {{ {text} {upstream}; }}"


@pytest.fixture
def proxied(tmp_path: Path) -> Iterator[tuple[LocalCluster, int, int]]:
    """Provides a node, and nginx's ports for HTTP/1.1 and HTTP/2."""
    base = find_base_port(2)
    http_port, grpc_port = base + 10, base + 11
    with LocalCluster(tmp_path, nodes=1, base_port=base) as nodes:
        nodes.start_all()
        node = nodes.api_url(nodes.names[0]).removeprefix("http://")
        location_blocks = "\n".join(
            location for ingress in ingresses() for location in locations(ingress, node)
        )
        (tmp_path / "nginx.conf").write_text(
            f"daemon off; pid {tmp_path}/pid; error_log stderr; events {{}}\n"
            "http { access_log off; server {\n"
            f"listen 127.0.0.1:{http_port}; listen 127.0.0.1:{grpc_port} http2;\n{location_blocks} }} }}"
        )
        nginx = subprocess.Popen(["/usr/sbin/nginx", "-c", tmp_path / "nginx.conf", "-p", tmp_path])
        try:
            nodes.wait_ready()
            yield nodes, http_port, grpc_port
        finally:
            nginx.terminate()
            nginx.wait(HANG_S)


@pytest.mark.needs("nginx")
def test_ingress_does_not_buffer_watches_on_either_protocol(
    proxied: tuple[LocalCluster, int, int],
) -> None:
    nodes, http_port, grpc_port = proxied
    with SyncClient(nodes.api_urls()) as client:
        url = f"http://127.0.0.1:{http_port}/v1/watch?key=seen"
        with urllib.request.urlopen(url, timeout=20) as events:
            client.put("seen", b"1")
            assert any(b'"seen"' in line for line in iter(events.readline, b""))
        command = [
            "etcdctl",
            "--endpoints",
            f"127.0.0.1:{grpc_port}",
            "--dial-timeout=60s",
            "watch",
            "called",
            "--rev=1",
        ]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env={"ETCDCTL_API": "3"}) as watch:
            client.put("called", b"2")
            assert watch.stdout is not None
            output = [watch.stdout.readline().strip() for _ in range(3)]
            watch.terminate()
        assert output == ["PUT", "called", "2"]


def test_every_grpc_service_has_a_route() -> None:
    """The health service is exempt, since probes reach the pod directly. A Gateway rule allows eight
    paths."""
    served = {path.rpartition("/")[0] for path in (*(method.path for method in methods()), WATCH)}
    served.remove("/grpc.health.v1.Health")
    (grpc,) = (ingress for ingress in ingresses() if ingress["metadata"]["name"].endswith("-grpc"))
    paths = {path["path"] for path in grpc["spec"]["rules"][0]["http"]["paths"]}
    (route,) = (manifest for manifest in objects(VALUES["dual-stack"]) if manifest["kind"] == "HTTPRoute")
    by_port = {
        rule["backendRefs"][0]["port"]: {match["path"]["value"] for match in rule["matches"]}
        for rule in route["spec"]["rules"]
    }
    assert served == paths
    assert by_port == {8400: {"/"}, 2379: served}
