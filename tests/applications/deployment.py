"""Runs the examples against a cluster with TLS, tokens and backups. Only their ports are substituted."""

from __future__ import annotations

import itertools
import os
import re
import secrets
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from celery import Celery

from cluster.commands.coordination.process_tree import read_proc
from cluster.local import find_base_port
from raftkv.client import NotFound, SyncClient
from tests.applications.catalog import APPLICATIONS, EMBEDDED_MEMBERS, QUEUES, USER_SCRIPTS, Application
from tests.deployed.cluster import DeployedCluster, deployed
from tests.documentation.examples import saved_files
from tests.documentation.walk import PATH, ROOT
from tests.support.waiting import HANG_S, wait_until


def replace_file(path: Path, text: str, mode: int = 0o600) -> None:
    staged = path.with_name(f"{path.name}.staged")
    staged.write_text(text)
    staged.chmod(mode)
    staged.replace(path)


class Instance:
    """One example, in its own directory and its own session of processes."""

    def __init__(self, application: Application, deployment: Deployment, port: int) -> None:
        self.application, self.port = application, port
        self._deployment = deployment
        self.directory = deployment.directory / application.name
        self.directory.mkdir()
        files = saved_files((ROOT / "docs" / application.page).read_text())
        for name in application.files:
            text = re.sub(r"\b84([0-2]0)\b", lambda m: str(deployment.base_port + int(m[1])), files[name])
            replace_file(self.directory / name, text)
        for name, text in USER_SCRIPTS.items():
            replace_file(self.directory / name, f"#!/bin/sh\n{text}\n", 0o700)
        replace_file(self.directory / "secret", deployment.embedded_secret)
        (self.directory / "data_in").mkdir()  # Celery's file system broker uses these two directories.
        (self.directory / "data_out").symlink_to("data_in")

    @property
    def admin(self) -> SyncClient:
        return self._deployment.admin

    @property
    def marker(self) -> str:
        return self._deployment.marker

    def start(self) -> None:
        command = re.sub(r"\b(8000|8430)\b", str(self.port), self.application.command)
        with (self.directory / "output").open("ab") as output:
            self.process = subprocess.Popen(
                [*self._deployment.command_prefix, "sh", "-c", f"exec env {command}"],
                cwd=self.directory,
                env={**self._deployment.environment, "name": self.application.name},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def signal_all(self, number: int) -> None:
        for group in self._groups():
            with suppress(ProcessLookupError):
                os.killpg(group, number)

    def kill(self) -> None:
        self.signal_all(signal.SIGKILL)
        self.process.wait()

    def wait_stopped(self) -> None:
        code = self.process.wait(HANG_S)
        assert code in (0, -signal.SIGTERM, 128 + signal.SIGTERM), self.describe(f"exited with code {code}")
        wait_until(lambda: not self._groups(), self.describe("left processes running"))

    def _groups(self) -> set[int]:
        return {process.group for process in read_proc() if process.session == self.process.pid}

    def read(self, name: str) -> str:
        return (self.directory / name).read_text(errors="replace")

    def describe(self, failure: str) -> str:
        return f"{self.application.name} {failure}:\n{self.read('output')[-3000:]}"

    def request(self, path: str, body: bytes | None = None) -> str:
        """Returns the body of a successful response, and otherwise an empty string."""
        connection = HTTPConnection("127.0.0.1", self.port, timeout=10)
        with closing(connection), suppress(OSError, HTTPException):
            connection.request("GET" if body is None else "POST", path, body)
            with connection.getresponse() as response:
                return response.read().decode() if response.status == 200 else ""
        return ""

    def has_written(self, key: str) -> bool:
        with suppress(NotFound):
            return self.admin.get_item(key).mod_revision > self._deployment.marker_revision
        return False


class Deployment:
    def __init__(
        self,
        directory: Path,
        cluster: DeployedCluster,
        admin: SyncClient,
        applications: Sequence[Application] = APPLICATIONS,
        endpoint: str | None = None,
        command_prefix: Sequence[str] = (),
    ) -> None:
        """Without an `endpoint`, the examples connect to the nodes directly."""
        self._endpoint, self.command_prefix = endpoint, command_prefix
        self.directory, self.cluster, self.admin = directory, cluster, admin
        self.base_port = find_base_port(4 + len(APPLICATIONS) // 5)  # Each block has five even ports.
        self.embedded_secret = secrets.token_hex(32)
        self.marker, self.marker_revision = "", 0
        team = cluster.add_team("shop", "shop/", "greeter/")
        self.token_id = team.token_id
        self.install_token(team.token)
        self.environment = {
            "PATH": PATH,
            "HOME": str(directory),
            "PYTHONUNBUFFERED": "1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "CELERY_BROKER_URL": "filesystem://",
            "RAFTKV_ENDPOINTS": endpoint or ",".join(cluster.api_urls()),
            "RAFTKV_TOKEN_FILE": str(directory / "token"),
            "RAFTKV_CA_FILE": str(cluster.tls_dir / "ca.pem"),
            "RAFTKV_CERT_FILE": str(cluster.tls_dir / "client.pem"),
            "RAFTKV_KEY_FILE": str(cluster.tls_dir / "client.key"),
            "api": f"{endpoint or cluster.api_url('n1')}/v1",
        }
        offsets = {name: 10 * number + 2 for number, name in enumerate(EMBEDDED_MEMBERS)}
        self.instances = {
            each.name: Instance(each, self, self.base_port + offsets.get(each.name, offset))
            for offset, each in zip(itertools.count(30, 2), applications)
        }

    def install_token(self, token: str) -> None:
        replace_file(self.directory / "token", token)
        self.route_curl()

    def route_curl(self) -> None:
        """Directs curl to a running node, as the load balancer would that the shell examples require."""
        options = {
            "header": f"Authorization: Bearer {(self.directory / 'token').read_text()}",
            "cacert": self.cluster.tls_dir / "ca.pem",
        }
        if self._endpoint is None:
            options["connect-to"] = f"::127.0.0.1:{self.cluster.api_port(self.cluster.running()[0])}"
        text = "".join(f'{name} = "{value}"\n' for name, value in options.items())
        replace_file(self.directory / ".curlrc", text)

    def submit_work(self) -> None:
        """Gives every example something new to do, so that no earlier result counts as evidence."""
        self.marker = secrets.token_hex(6)
        replace_file(self.directory / "marker", self.marker)
        self.marker_revision = self.admin.delete_prefix("shop/services/").revision
        for prefix in ("shop", "greeter"):
            self.admin.put(f"{prefix}/config/greeting", self.marker)
        for queue in QUEUES:
            self.admin.queue(queue).put(self.marker)
        self._send_celery_task()

    def _send_celery_task(self) -> None:
        """Stages the message, because the worker could otherwise read a partial file."""
        staging, worker = self.directory / "staging", self.instances["celery"].directory
        staging.mkdir(exist_ok=True)
        folders = {
            "data_folder_in": staging,
            "data_folder_out": staging,
            "control_folder": worker / "control",
        }
        with (
            Celery(broker="filesystem://", set_as_current=False) as celery,
            celery.connection_for_write(transport_options=folders) as connection,
        ):
            celery.send_task("tasks.bill", ("anna", self.marker), connection=connection)
        for message in staging.iterdir():
            message.rename(worker / "data_in" / message.name)

    def wait_working(self) -> dict[Application, float]:
        """Returns how many seconds each example took to process new work."""
        began = time.monotonic()
        self.submit_work()

        def wait_for(instance: Instance) -> tuple[Application, float]:
            while True:
                assert instance.process.poll() is None, instance.describe("has exited")
                assert time.monotonic() - began < HANG_S, instance.describe("has not recovered")
                if instance.application.works(instance):
                    return instance.application, time.monotonic() - began
                time.sleep(0.25)

        # A request to one example may block, which must not count against the others.
        with ThreadPoolExecutor(len(self.instances)) as threads:
            return dict(threads.map(wait_for, self.instances.values()))

    @contextmanager
    def running(self) -> Iterator[None]:
        with ExitStack() as stack:
            for instance in self.instances.values():
                instance.start()
                stack.callback(instance.kill)
            self.wait_working()
            yield


@contextmanager
def running_examples(directory: Path) -> Iterator[Deployment]:
    with deployed(directory / "cluster") as cluster, cluster.client() as admin:
        deployment = Deployment(directory, cluster, admin)
        with deployment.running():
            yield deployment
