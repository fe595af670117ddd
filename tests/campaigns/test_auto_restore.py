"""Compose and real pods lose every volume twice in a row, with TLS, tokens and a client that keeps writing.

Nobody intervenes: `--auto-restore` brings the data back.
"""

import json
import re
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import pytest

from cluster.certificate_authority import LOCAL_HOSTS, make_all
from cluster.local.nodes import get
from raftkv.access.secret import new_token
from raftkv.client import ClientError, SyncClient
from raftkv.client.credentials import tls_context
from tests.campaigns.pod_operator import VALUES, images, on_pods
from tests.campaigns.runbook_operator import STEP_S
from tests.cluster.compose import NAMES, Compose, docker
from tests.support.docker import ROOT
from tests.support.waiting import wait_until

__all__ = ["docker", "images", "on_pods"]

pytestmark = pytest.mark.soak


@pytest.mark.needs("namespaces", "kubernetes", "kubelet", "containerd", "helm", "uv")
def test_pods_come_back_twice(on_pods, monkeypatch):
    monkeypatch.setitem(VALUES["config"], "auto_restore", value=True)

    def scenario(operator):
        operator.start_heartbeats()
        clusters = {operator.status()["cluster_id"]}
        for _ in range(2):
            operator.until(f"{operator.raftkv} kv get beat")
            operator.delete_all_volumes()
            operator.check()
            assert "auto_restored" in operator.run("kubectl logs kv-raftkv-0")
            clusters.add(operator.status()["cluster_id"])
            operator.run(f"{operator.raftkv} kv del beat")
        operator.until(f"{operator.raftkv} kv get beat")
        assert len(clusters) == 3

    on_pods(scenario, "helm")


@pytest.mark.needs("compose v2", "curl", "uv")
def test_compose_comes_back_twice(docker, images, tmp_path):
    token, files = new_token().text, tmp_path / "files"
    compose = secured_compose(docker, images[0], files, token)
    urls = [url.replace("http:", "https:") for url in compose.urls()]
    tls = tls_context(files / "ca.pem")
    try:
        compose.run("up", "--detach", "--no-build", *NAMES)
        with SyncClient(urls, tls=tls, token=token, timeout_s=100) as client, writing(client) as written:
            clusters, kept = set(), []
            for losses in range(3):
                signal.alarm(STEP_S)  # replaces the timeout of conftest.py
                wait_until(lambda: all(get(f"{url}/readyz", tls=tls).status == 200 for url in urls))
                for key in kept:
                    assert client.get(key).value == key.encode()
                client.put("ready", b"")
                clusters.add(client.status()["cluster_id"])
                start = len(written) + 1  # The old cluster may have acknowledged the write in progress.
                wait_until(lambda start=start: len(written) > start + 20, "the client does not write")
                kept.extend(written[start:])
                wait_until(lambda: is_backed_up(compose, kept[-1]), "the backups do not continue")
                if losses < 2:
                    compose.run("kill", *NAMES)
                    compose.run("rm", "--force", *NAMES)
                    docker.run("volume", "rm", *(f"{compose.project}_{name}" for name in NAMES))
                    compose.run("up", "--detach", "--no-build", *NAMES)
        assert len(clusters) == 3
        curl = ["curl", "-si", "--noproxy", "*", "--cacert", files / "ca.pem", f"{urls[0]}/v1/kv/ready"]
        assert subprocess.run(curl, capture_output=True, check=True).stdout.split()[1] == b"401"
    finally:
        print(compose.run("logs", "--tail=40", *NAMES))
        compose.run("down", "--volumes")


def secured_compose(docker, image_file, files, token):
    make_all(files, [(name, (*LOCAL_HOSTS, name)) for name in NAMES])
    (files / "token").write_text(token)
    for path in (files, *files.iterdir()):
        path.chmod(0o755)  # The containers do not run as root.

    def service(name):
        tls = {"CERT": f"{name}.pem", "KEY": f"{name}.key", "CA": "ca.pem"}
        paths = {f"{port}_{kind}": file for port in ("TLS", "PEER_TLS") for kind, file in tls.items()}
        paths |= {"CA_FILE": "ca.pem", "TOKEN_FILE": "token", "BOOTSTRAP_TOKEN_FILE": "token"}
        settings = {
            **{setting: f"/files/{file}" for setting, file in paths.items()},
            "AUTH": "tokens",
            "MEMBER": " ".join(f"{each}={each}:8401,https://{each}:8400" for each in NAMES),
            "ENDPOINTS": f"https://{name}:8400",
            "PUBLISHED_URLS": "",
        }
        environment = {f"RAFTKV_{setting}": value for setting, value in settings.items()}
        return {"environment": environment, "volumes": [f"{files}:/files:ro"]}

    override = files.with_name("override.json")
    override.write_text(json.dumps({"services": {name: service(name) for name in NAMES}}))
    compose = Compose(docker, [str(ROOT / ".cache/compose/bin/docker-compose")])
    compose.args.append(f"--file={override}")
    compose.environment |= {
        "RAFTKV_IMAGE": re.search(r"Loaded image: (\S+)", docker.run("load", f"--input={image_file}"))[1],
        "RAFTKV_SNAPSHOTS": "file:///run/raftkv/store",
        "RAFTKV_AUTO_RESTORE": "true",
    }
    return compose


def is_backed_up(compose, key):
    with suppress(AssertionError):
        return key in compose.raftkv("backup", "changes", key)
    return False


@contextmanager
def writing(client):
    """Yields the growing list of the keys whose writes were acknowledged."""
    written, stopped = [], threading.Event()

    def write():
        for number in count():
            if stopped.wait(0.1):
                return
            with suppress(ClientError):
                client.put(key := f"app/{number}", key.encode(), timeout_s=5)
                written.append(key)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield written
        finally:
            stopped.set()
            writer.result()
