"""nginx as a load balancer in front of a deployed cluster. It compresses every response that it can, which
also removes the Content-Length and weakens the ETag."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from cluster.local import LocalCluster, find_base_port
from cluster.local.nodes import get
from tests.needs import find_program
from tests.waiting import wait_until

CONFIGURATION = """
daemon off; master_process off; pid {folder}/pid; events {{}}
http {{
    access_log off;
    client_body_temp_path {folder}/body; proxy_temp_path {folder}/proxy; fastcgi_temp_path {folder}/fastcgi;
    uwsgi_temp_path {folder}/uwsgi; scgi_temp_path {folder}/scgi;
    client_max_body_size 0;
    gzip on; gzip_types *; gzip_min_length 1; gzip_proxied any;
    upstream nodes {{ {servers} keepalive 16; }}
    server {{
        listen 127.0.0.1:{port} ssl;
        ssl_certificate {tls}/n1.pem; ssl_certificate_key {tls}/n1.key;
        location / {{ proxy_pass https://nodes; proxy_http_version 1.1; proxy_set_header Connection ""; }}
    }}
}}
"""


@contextmanager
def compressing_proxy(cluster: LocalCluster) -> Iterator[str]:
    """Yields the proxy's URL. Its certificate is from the cluster's CA. The test `needs("nginx")`."""
    port = find_base_port(1)
    url, folder = f"https://127.0.0.1:{port}", cluster.data_dir / f"proxy-{port}"
    folder.mkdir()
    servers = " ".join(f"server {cluster.host(name)}:{cluster.api_port(name)};" for name in cluster.founders)
    path = folder / "nginx.conf"
    path.write_text(CONFIGURATION.format(folder=folder, servers=servers, port=port, tls=cluster.tls_dir))
    with subprocess.Popen([find_program("nginx"), "-e", folder / "log", "-c", path]) as process:
        try:
            wait_until(lambda: process.poll() or get(f"{url}/readyz", tls=cluster.client_tls).status == 200)
            assert process.poll() is None, (folder / "log").read_text()
            yield url
        finally:
            process.kill()
