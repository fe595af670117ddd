"""A real S3 server on loopback: SeaweedFS, found in PATH or where `scripts/test --all` installs it.

It starts on first use and stops at the end of the test run. Meanwhile the AWS environment variables point to
it, and nodes inherit them.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from cluster.certificate_authority import Authority
from cluster.local import find_base_port

ROOT = Path(__file__).parents[2]
SEARCH_PATH = os.pathsep.join([os.environ.get("PATH", ""), str(ROOT / ".cache" / "seaweedfs" / "bin")])
MISSING = "needs SeaweedFS 4.18 or newer: scripts/test --all installs it where there is micromamba"
START_TIMEOUT_S = 60.0
BUCKET = "raftkv"
KEY, SECRET = "test", "a-secret-of-this-test"
PORTS = (
    *("s3.port", "master.port", "volume.port", "filer.port"),
    *("s3.port.grpc", "master.port.grpc", "volume.port.grpc", "filer.port.grpc", "s3.port.https"),
)


class S3Server:
    def __init__(self, directory: Path, program: str) -> None:
        self._directory = directory
        self._program = program
        self._port = find_base_port(1)
        self.endpoint = f"http://127.0.0.1:{self._port}"
        self.tls_endpoint = f"https://127.0.0.1:{self._port + len(PORTS) - 1}"
        self.ca = directory / "ca.pem"
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Starts the server and waits until the bucket exists and writes no longer stall."""
        credentials = [{"accessKey": KEY, "secretKey": SECRET}]
        config = self._directory / "s3.json"
        config.write_text(
            json.dumps({"identities": [{"name": "test", "credentials": credentials, "actions": ["Admin"]}]})
        )
        authority = Authority.generate()
        self.ca.write_bytes(authority.pair.certificate)
        certificate, key = authority.node("s3").write(self._directory, "s3")
        ports = [f"-{name}={self._port + number}" for number, name in enumerate(PORTS)]
        with (self._directory / "log").open("ab") as log:
            self._process = subprocess.Popen(
                [
                    *(self._program, "-logtostderr", "server", "-s3", f"-s3.config={config}", *ports),
                    *(f"-dir={self._directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3.port.iceberg=0"),
                    *(f"-s3.cert.file={certificate}", f"-s3.key.file={key}"),
                    *("-master.volumePreallocate=false", "-master.volumeSizeLimitMB=64", "-volume.max=500"),
                ],
                stdout=log,
                stderr=log,
            )
        self._wait(self._has_bucket)
        # For its first 10 seconds it creates no second volume, and some writes hang. Wait until that is over.
        self._wait(self._has_volumes)

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()  # A graceful shutdown takes 30 s.
            self._process.wait()
        for socket in Path("/tmp").glob(f"seaweedfs-*-{self._port // 10}[0-9].sock"):
            socket.unlink()

    def set_paused(self, is_paused: bool) -> None:
        """Requests to a paused server hang."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP if is_paused else signal.SIGCONT)

    def new_url(self) -> str:
        """Returns the URL of an empty prefix."""
        return f"s3://{BUCKET}/test{secrets.token_hex(6)}"

    def _wait(self, condition: Callable[[], bool]) -> None:
        assert self._process is not None
        deadline = time.monotonic() + START_TIMEOUT_S
        while not condition():
            assert self._process.poll() is None, self._log()
            assert time.monotonic() < deadline, self._log()
            time.sleep(0.1)

    def _has_bucket(self) -> bool:
        import boto3  # Importing boto3 takes a second, and few tests need it.
        from botocore.exceptions import BotoCoreError, ClientError

        s3 = boto3.client("s3")
        try:
            s3.create_bucket(Bucket=BUCKET)
        except s3.exceptions.BucketAlreadyExists:
            return True
        except (BotoCoreError, ClientError):
            return False
        return True

    def _has_volumes(self) -> bool:
        grow = f"http://127.0.0.1:{self._port + 1}/vol/grow?collection={BUCKET}&count=4"
        try:
            with urlopen(grow, timeout=START_TIMEOUT_S) as response:
                return bool(json.load(response)["count"] == 4)
        except HTTPError as error:
            error.close()
            return False

    def _log(self) -> str:
        return (self._directory / "log").read_text()[-4000:]


def s3_is_installed() -> bool:
    return shutil.which("weed", path=SEARCH_PATH) is not None


@contextmanager
def running_s3(directory: Path) -> Iterator[S3Server]:
    """Runs the server and sets the environment variables that AWS tools need to find it."""
    program = shutil.which("weed", path=SEARCH_PATH)
    assert program is not None, MISSING
    server = S3Server(directory, program)
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        patch.setenv("AWS_ENDPOINT_URL", server.endpoint)
        patch.setenv("AWS_ACCESS_KEY_ID", KEY)
        patch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
        patch.setenv("AWS_CONFIG_FILE", os.devnull)
        patch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
        try:
            server.start()
            yield server
        finally:
            server.stop()


@pytest.fixture(scope="session")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with running_s3(tmp_path_factory.mktemp("s3")) as server:
        yield server
