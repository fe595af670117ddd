"""Each fault returns when it has ended. The sleeps are the durations of faults, not waits for a result."""

from __future__ import annotations

import json
import secrets
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from cluster.certificate_authority import make_all
from cluster.local.nodes import get, leader_among
from tests.applications.catalog import EMBEDDED_MEMBERS, Application
from tests.applications.deployment import Deployment, replace_file
from tests.support.waiting import wait_settled, wait_until

TTL_S = 10.0  # All examples use this TTL.
RECOVERY_S = 10.0


def allowed_s(application: Application) -> float:
    return RECOVERY_S + (TTL_S if application.holds_lock else 0)


def apply(fault: Callable[[Deployment], None], deployment: Deployment) -> dict[Application, float]:
    """Returns the recovery time of each example. A killed leader stays down until all have recovered."""
    fault(deployment)
    took_s = deployment.wait_working()
    deployment.cluster.start_all()
    wait_settled(deployment.cluster)
    return took_s


def leader_kill(deployment: Deployment) -> None:
    def embedded_leader() -> str | None:
        ports = {name: deployment.instances[name].port - 2 for name in EMBEDDED_MEMBERS}
        replies = {name: get(f"http://127.0.0.1:{port}/v1/status") for name, port in ports.items()}
        return leader_among({name: json.loads(reply.body or "{}") for name, reply in replies.items()})

    member = deployment.instances[wait_until(embedded_leader)]
    member.kill()
    member.start()
    deployment.cluster.kill(deployment.cluster.wait_leader())
    deployment.route_curl()


def outage(deployment: Deployment) -> None:
    with _without_cluster(deployment):
        time.sleep(3 * TTL_S)


def start_during_outage(deployment: Deployment) -> None:
    with _without_cluster(deployment):
        sigterm(deployment)
        for name in ("fastapi", "flask"):
            wait_until(lambda name=name: "Hello" in deployment.instances[name].request("/"), name)
        time.sleep(2 * TTL_S)  # This exceeds the default timeout of the clients.


@contextmanager
def _without_cluster(deployment: Deployment) -> Iterator[None]:
    majority = [deployment.instances[name] for name in EMBEDDED_MEMBERS[1:]]
    deployment.cluster.kill_all()
    for member in majority:
        member.kill()
    yield
    for member in majority:
        member.start()
    deployment.cluster.start_all()
    deployment.cluster.wait_ready()


def pause(deployment: Deployment) -> None:
    """Pauses the examples until their registrations and locks have expired."""
    for instance in deployment.instances.values():
        instance.signal_all(signal.SIGSTOP)
    wait_until(lambda: not any(item.lease for item in deployment.admin.list()), "the leases expire")
    for instance in deployment.instances.values():
        instance.signal_all(signal.SIGCONT)


def token_rotation(deployment: Deployment) -> None:
    """Revokes the old token first, as after a leak, so that the examples see rejections."""
    deployment.admin.revoke_token(deployment.token_id)
    time.sleep(TTL_S / 2)
    created = deployment.admin.create_token(f"shop-{secrets.token_hex(4)}", ["shop"])
    deployment.token_id = created["id"]
    deployment.install_token(created["token"])


def ca_rotation(deployment: Deployment) -> None:
    """Ends with a rolling restart, because established connections would hide an outdated CA."""
    cluster, issued = deployment.cluster, deployment.directory / secrets.token_hex(4)
    files = make_all(issued, [(name, ()) for name in cluster.names])
    trusted, authority = cluster.tls_dir / "ca.pem", issued / "ca.pem"
    replace_file(trusted, trusted.read_text() + authority.read_text())
    for file in sorted(files, key=lambda file: file == authority):
        replace_file(cluster.tls_dir / file.name, file.read_text())
    cluster.client_tls.load_verify_locations(authority)
    cluster.client_tls.load_cert_chain(issued / "client.pem", issued / "client.key")
    for name in cluster.names:
        cluster.stop(name)
        cluster.start(name)
        cluster.wait_ready()


def restore(deployment: Deployment) -> None:
    """Restores a state that is older than what the examples have seen."""
    cluster, restored = deployment.cluster, deployment.directory / secrets.token_hex(4)
    snapshot = deployment.admin.create_snapshot()["id"]
    deployment.wait_working()
    cluster.kill_all()
    members = [
        f"--member={name}={cluster.raft_address(name)},{cluster.api_url(name)}" for name in cluster.names
    ]
    source = ("--from", cluster.settings["snapshots"], "--id", snapshot)
    result = cluster.run("backup", "restore", *source, "--data-dir", restored, *members)
    assert result.returncode == 0, result.stderr
    for name in cluster.names:
        shutil.rmtree(cluster.node_dir(name))
        (restored / name).rename(cluster.node_dir(name))
    cluster.settings["snapshots"] = (restored / "store").as_uri()
    cluster.start_all()
    cluster.wait_ready()


def sigterm(deployment: Deployment) -> None:
    """Signals only the main process of each example, and starts it again once all its processes are gone."""
    running = [each for each in deployment.instances.values() if each.process.returncode is None]
    for instance in running:
        instance.process.terminate()
    for instance in running:
        instance.wait_stopped()
        instance.start()


FAULTS = (leader_kill, outage, start_during_outage, pause, token_rotation, ca_rotation, restore, sigterm)
