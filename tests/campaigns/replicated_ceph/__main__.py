"""Injects faults into a replicated Ceph while clients write: those that are named, or else all.

Offloaded values must stay readable, backups must resume unaided, and a final restore must have every
acknowledged write. It needs ceph-mon, ceph-osd, ceph-mgr and python3-rados. A failed run keeps its files.
"""

from __future__ import annotations

import shutil
import signal
import tempfile
from contextlib import closing
from pathlib import Path

import click

from tests.campaigns.replicated_ceph.ceph import ReplicatedCeph
from tests.campaigns.replicated_ceph.deployment import Deployment, report
from tests.campaigns.replicated_ceph.faults import FAULTS


@click.command(help=__doc__)
@click.argument("faults", nargs=-1, type=click.Choice(list(FAULTS)))
def main(faults: tuple[str, ...]) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the daemons are stopped too
    root = Path(tempfile.mkdtemp(prefix="raftkv-ceph-", dir="/tmp"))  # Admin sockets need a short path.
    report(f"starting in {root}")
    with closing(ReplicatedCeph(root / "ceph")) as ceph:
        ceph.create()
        site = Deployment(root, ceph)
        with site.cluster:
            site.start()
            with site.writing():
                for name in faults or FAULTS:
                    report(name)
                    FAULTS[name](site)
                    ceph.wait_clean()
                    report(f"Ceph has recovered; alarms: {sorted(site.alarms())}")
                    site.wait_healthy()
            site.check_restore()
    shutil.rmtree(root)


if __name__ == "__main__":
    main()
