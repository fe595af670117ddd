"""A new, empty backup store of each kind, for campaigns that run real nodes."""

from __future__ import annotations

import importlib.util
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from tests.support.s3 import running_s3, s3_is_installed

CEPH_SCRIPT = Path(__file__).resolve().parents[2] / "scripts" / "ceph-dev.sh"
CEPH_BYTES = 32 << 30  # of a sparse file
KINDS = ("directory", "ceph", "s3")

store_option = click.option(
    "--store",
    "kind",
    type=click.Choice(KINDS),
    default="directory",
    show_default=True,
    help="The kind of backup store. Ceph and S3 start a local server.",
)


@contextmanager
def new_store(kind: str, directory: Path) -> Iterator[str]:
    """Yields the URL of a new store. Its servers run during the block, and nodes started in it can reach
    them.
    """
    match kind:
        case "ceph":
            with _ceph() as url:
                yield url
        case "s3":
            (directory / "s3").mkdir()
            with running_s3(directory / "s3") as server:
                yield server.new_url()
        case _:
            yield (directory / "store").as_uri()


def installed_kinds() -> list[str]:
    """Returns the kinds of store whose servers are installed."""
    missing = {"ceph": not ceph_is_installed(), "s3": not s3_is_installed()}
    return [kind for kind in KINDS if not missing.get(kind)]


def ceph_is_installed() -> bool:
    return (
        shutil.which("ceph-mon", path="/usr/bin:/usr/sbin") is not None
        and importlib.util.find_spec("rados") is not None
    )


@contextmanager
def _ceph() -> Iterator[str]:
    """Starts one monitor and one OSD. The directory contains sockets, so its path must be short."""
    directory = Path(tempfile.mkdtemp(prefix="raftkv-ceph-", dir="/tmp"))
    environment = {**os.environ, "CEPH_DIR": str(directory / "c"), "CEPH_OSD_SIZE": str(CEPH_BYTES)}
    ceph = [str(CEPH_SCRIPT)]
    try:
        subprocess.run([*ceph, "start"], check=True, env=environment, stdout=subprocess.DEVNULL)
        conf, keyring = directory / "c" / "ceph.conf", directory / "c" / "client.keyring"
        yield f"rados://raftkv/backup?conf={conf}&keyring={keyring}&user=raftkv"
    finally:
        subprocess.run([*ceph, "reset"], check=False, env=environment, stdout=subprocess.DEVNULL)
        shutil.rmtree(directory, ignore_errors=True)
