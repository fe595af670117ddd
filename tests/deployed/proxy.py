"""nginx as a load balancer in front of a deployed cluster. It compresses every response that it can, which
also removes the Content-Length and weakens the ETag."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster.local import find_base_port
from cluster.local.nodes import get
from tests.support.local_cluster import LocalCluster
from tests.support.needs import find_program
from tests.support.waiting import wait_until

CONFIGURATION = """
daemon off; master_process off; pid {folder}/pid; events {{}}
http {{
    access_log off;
    client_body_temp_path {folder}/body; proxy_temp_path {folder}/proxy; fastcgi_temp_path {folder}/fastcgi;
    uwsgi_temp_path {folder}/uwsgi; scgi_temp_path {folder}/scgi;
    {sites}
}}
"""
COMPRESSING = """
client_max_body_size 0;
gzip on; gzip_types *; gzip_min_length 1; gzip_proxied any;
upstream nodes {{ {servers} keepalive 16; }}
server {{
    listen 127.0.0.1:{port} ssl;
    ssl_certificate {tls}/n1.pem; ssl_certificate_key {tls}/n1.key;
    location / {{ proxy_pass https://nodes; proxy_http_version 1.1; proxy_set_header Connection ""; }}
}}
"""


@contextmanager
def compressing_proxy(cluster: LocalCluster) -> Iterator[str]:
    """Yields the proxy's URL. Its certificate is from the cluster's CA. The test `needs("nginx")`."""
    port = find_base_port(1)
    url = f"https://127.0.0.1:{port}"
    servers = " ".join(f"server {cluster.host(name)}:{cluster.api_port(name)};" for name in cluster.founders)
    sites = COMPRESSING.format(servers=servers, port=port, tls=cluster.tls_dir)
    with nginx(cluster.data_dir / f"proxy-{port}", sites):
        wait_until(lambda: get(f"{url}/readyz", tls=cluster.client_tls).status == 200)
        yield url


@contextmanager
def nginx(folder: Path, sites: str) -> Iterator[None]:
    """Runs nginx in a new folder, with `sites` in its `http` block. It writes its pid once it listens."""
    folder.mkdir()
    path = folder / "nginx.conf"
    path.write_text(CONFIGURATION.format(folder=folder, sites=sites))
    with subprocess.Popen([find_program("nginx"), "-e", folder / "log", "-c", path]) as process:
        try:
            wait_until(lambda: process.poll() or (folder / "pid").exists())
            assert process.poll() is None, (folder / "log").read_text()
            yield
        finally:
            process.kill()
