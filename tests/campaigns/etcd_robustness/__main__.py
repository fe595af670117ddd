"""Runs the traffic and validator of etcd's robustness tests against raftkv while nodes are killed.

    python -m tests.campaigns.etcd_robustness --traffic kubernetes --seconds 30

It needs Go, and the first build takes several minutes. The validator checks watches only if it gets all
writes in order, so they are read from the leader's journal.
"""

from __future__ import annotations

import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import msgspec

from cluster.local import find_base_port
from loadtest.bench.programs import go_tool
from raftkv.api.etcd.conversions import signed
from raftkv.kv import command, operations
from raftkv.kv.machine import Machine
from raftkv.storage.journal.disk import OsDisk
from raftkv.storage.journal.wal import Wal
from tests.support.local_cluster import LocalCluster

HERE = Path(__file__).parent
PROGRAM = HERE.parents[2] / "build" / "etcd-robustness"
TRAFFICS = ("etcd", "kubernetes", "kubernetes-create-delete")
KEEP_JOURNAL = ("--snapshot-entries-max", "1000000")

Json = dict[str, Any]


@click.command(help=__doc__)
@click.option("--traffic", type=click.Choice(TRAFFICS), default="etcd", show_default=True)
@click.option("--seconds", default=30.0, show_default=True)
@click.option("--seed", default=0, show_default=True, help="Decides which nodes are killed, and when.")
def main(traffic: str, seconds: float, seed: int) -> None:
    go = go_tool()
    if go is None:
        raise click.ClickException("this campaign needs Go: apt-get install golang-go")
    subprocess.run([go, "build", "-buildvcs=false", "-o", PROGRAM, "."], cwd=HERE, check=True)
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-robustness-") as directory,
        LocalCluster(Path(directory), base_port=find_base_port(), extra_args=KEEP_JOURNAL) as cluster,
    ):
        cluster.start_all()
        cluster.wait_ready()
        arguments = [str(PROGRAM), traffic, *cluster.api_urls()]
        with subprocess.Popen(
            arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
        ) as validator:
            try:
                _expect(validator, b"started\n")
                kills = _kill_nodes(cluster, random.Random(seed), seconds)
                _expect(validator, b"stopped\n", after=b"true\n")
                leader = cluster.wait_leader()
                cluster.kill_all()
                verdict, _ = validator.communicate(
                    msgspec.json.encode(list(writes(cluster.node_dir(leader))))
                )
            finally:
                validator.kill()
    click.echo(f"{traffic}, {kills} kills: {verdict.decode().strip() or 'INVALID'}")
    sys.exit(validator.returncode)


def _expect(validator: subprocess.Popen[bytes], line: bytes, after: bytes = b"") -> None:
    assert validator.stdin is not None
    assert validator.stdout is not None
    validator.stdin.write(after)
    if validator.stdout.readline() != line:
        raise click.ClickException("the validator failed; its output is above")


def _kill_nodes(cluster: LocalCluster, rng: random.Random, seconds: float) -> int:
    """Kills one node at a time, mostly the leader. Returns the number of kills."""
    end, kills = time.monotonic() + seconds, 0
    while time.monotonic() < end:
        time.sleep(rng.uniform(1.0, 3.0))
        victim = cluster.wait_leader() if rng.random() < 0.6 else rng.choice(cluster.names)
        cluster.kill(victim)
        kills += 1
        time.sleep(rng.uniform(0.0, 1.0))
        cluster.start(victim)
        cluster.wait_ready()
    return kills


def writes(data_dir: Path) -> Iterator[Json]:
    """Yields the commands in a stopped node's journal as `model.EtcdRequest`."""
    machine, journal = Machine(), Wal.open(OsDisk(data_dir / "journal"))
    for payload, index, _ in journal[:]:
        if payload[:1] != b"\x00":
            continue
        log_time_ms, commands = command.decode_entry(payload[1:])
        for operation in commands:
            if not machine.apply(index, log_time_ms, operation).replayed and (request := _request(operation)):
                yield request


def _request(command: object) -> Json | None:
    match command:
        case operations.Put() | operations.Delete():
            return {"Type": "txn", "Txn": {"OperationsOnSuccess": [_step(command)]}}
        case operations.RangeTransaction(compare=compares, success=success, failure=failure, ranges=()):
            names = {"version": "ExpectedVersion", "mod_revision": "ExpectedRevision"}
            transaction = {
                "Conditions": [
                    {"Key": compare.key.decode(), names[compare.target]: compare.value}
                    for compare in compares
                ],
                "OperationsOnSuccess": [_step(step) for step in success],
                "OperationsOnFailure": [_step(step) for step in failure],
            }
            return {"Type": "txn", "Txn": transaction}
        case operations.Transaction():
            raise ValueError(f"etcd's model has no such transaction: {command}")
        case operations.GrantLease(lease=lease):
            return {"Type": "leaseGrant", "LeaseGrant": {"LeaseID": signed(lease)}}
        case operations.EndLease(lease=lease):
            return {"Type": "leaseRevoke", "LeaseRevoke": {"LeaseID": signed(lease)}}
        case operations.Compact(revision=revision):  # raftkv logs the revision before etcd's.
            return {"Type": "compact", "Compact": {"Revision": revision + 1}}
    return None  # The cluster's own bookkeeping. A write that is missed here fails the validation.


def _step(step: object) -> Json:
    match step:
        case operations.Put(key=key, value=value):
            put = {"Key": key.decode(), "Value": {"Value": value.decode()}}
            return {"Type": "put-operation", "Put": put | {"LeaseID": signed(getattr(step, "lease", 0))}}
        case operations.Delete(key=key):
            return {"Type": "delete-operation", "Delete": {"Key": key.decode()}}
        case operations.Get(key=key):
            return {"Type": "range-operation", "Range": {"Start": key.decode()}}
    raise ValueError(f"etcd's model has no such step: {step}")


if __name__ == "__main__":
    main()
