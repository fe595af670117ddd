"""The ways in which one endpoint can lead to three nodes. All of it runs in network namespaces."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial

import yaml

from tests.deployed.cluster import DeployedCluster
from tests.deployed.proxy import nginx
from tests.documentation.walk import ROOT
from tests.support.needs import find_program

HOST, PORT = "kv.test", 8443  # Each node and each proxy listens on this port.
PROXY = f"127.0.0.1:{PORT}"
ADDRESSES = "addresses"  # This route has no proxy: the name has an address for each node.

_HAPROXY = """listen raftkv
    bind {bind}
    mode {mode}
    balance roundrobin
    option httpchk GET /readyz
    timeout connect 5s
    timeout client 30s
    timeout server 30s
    default-server check inter {interval_s}s fall {failures} rise 1 {ssl} ca-file {tls}/ca.pem
"""
# nginx has no health checks. It avoids a node for a while after a request to it has failed.
_NGINX = """
upstream nodes {{ {servers} }}
server {{
    listen {proxy} ssl;
    ssl_certificate {tls}/n1.pem; ssl_certificate_key {tls}/n1.key;
    location / {{
        proxy_pass https://nodes; proxy_http_version 1.1; proxy_set_header Host $http_host;
        proxy_connect_timeout 2s; proxy_read_timeout 30s; proxy_next_upstream error timeout http_503;
    }}
}}
"""


@contextmanager
def _running(cluster: DeployedCluster, program: str, *arguments: object) -> Iterator[None]:
    with (
        (cluster.data_dir / f"{program}.log").open("wb") as log,
        subprocess.Popen([find_program(program), *map(str, arguments)], stdout=log, stderr=log) as process,
    ):
        try:
            yield
        finally:
            process.kill()


def _haproxy(
    cluster: DeployedCluster, mode: str, interval_s: int = 2, failures: int = 2
) -> AbstractContextManager[None]:
    tls, path = cluster.tls_dir, cluster.data_dir / "haproxy.cfg"
    (tls / "proxy.pem").write_text((tls / "n1.pem").read_text() + (tls / "n1.key").read_text())
    bind, ssl = (f"{PROXY} ssl crt {tls}/proxy.pem", "ssl") if mode == "http" else (PROXY, "check-ssl")
    text = _HAPROXY.format(bind=bind, mode=mode, interval_s=interval_s, failures=failures, ssl=ssl, tls=tls)
    path.write_text(
        text + "".join(f"    server {name} {cluster.host(name)}:{PORT}\n" for name in cluster.names)
    )
    return _running(cluster, "haproxy", "-db", "-n", 1000, "-f", path)


def _service(cluster: DeployedCluster) -> AbstractContextManager[None]:
    """Like a Kubernetes Service, it leaves established connections alone when a node becomes unready."""
    probe = yaml.safe_load((ROOT / "helm/raftkv/values.yaml").read_text())["readinessProbe"]
    return _haproxy(cluster, "tcp", probe["periodSeconds"], probe["failureThreshold"])


def _nginx(cluster: DeployedCluster) -> AbstractContextManager[None]:
    servers = " ".join(f"server {cluster.host(name)}:{PORT};" for name in cluster.names)
    return nginx(cluster.data_dir / "nginx", _NGINX.format(servers=servers, proxy=PROXY, tls=cluster.tls_dir))


def _traefik(cluster: DeployedCluster) -> AbstractContextManager[None]:
    tls, path = cluster.tls_dir, cluster.data_dir / "traefik.yml"
    balancer = {
        "servers": [{"url": f"https://{cluster.host(name)}:{PORT}"} for name in cluster.names],
        "healthCheck": {"path": "/readyz", "interval": "3s", "timeout": "2s"},
    }
    http = {
        "routers": {"raftkv": {"rule": "PathPrefix(`/`)", "service": "raftkv", "tls": {}}},
        "services": {"raftkv": {"loadBalancer": balancer}},
    }
    store = {"defaultCertificate": {"certFile": f"{tls}/n1.pem", "keyFile": f"{tls}/n1.key"}}
    path.write_text(json.dumps({"http": http, "tls": {"stores": {"default": store}}}))
    return _running(
        cluster,
        "traefik",
        "--global.checkNewVersion=false",
        "--global.sendAnonymousUsage=false",
        f"--entryPoints.kv.address={PROXY}",
        f"--serversTransport.rootCAs={tls}/ca.pem",
        f"--providers.file.filename={path}",
    )


ROUTES: dict[str, Callable[[DeployedCluster], AbstractContextManager[object]]] = {
    "haproxy-http": partial(_haproxy, mode="http"),
    "haproxy-tcp": partial(_haproxy, mode="tcp"),
    "nginx": _nginx,
    "traefik": _traefik,
    "service": _service,
    ADDRESSES: nullcontext,
}
