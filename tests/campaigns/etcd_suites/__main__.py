"""Runs another project's tests against raftkv. ARGUMENTS go to its test runner.

    python -m tests.campaigns.etcd_suites kubernetes -- -test.run=TestWatch

The suite is installed into build/etcd-suites. It runs in a network namespace, because some tests connect to
fixed ports. That needs root.
"""

from __future__ import annotations

import sys
from pathlib import Path

import click

from tests.campaigns.etcd_suites import etcd, jetcd, kubernetes, npm, python
from tests.campaigns.network import Network, unavailable

SUITES = {"etcd": etcd, "jetcd": jetcd, "kubernetes": kubernetes, "npm": npm, "python": python}
INSTALLED = Path(__file__).resolve().parents[3] / "build" / "etcd-suites"


@click.command(help=__doc__)
@click.argument("name", type=click.Choice(list(SUITES)))
@click.argument("arguments", nargs=-1)
def main(name: str, arguments: tuple[str, ...]) -> None:
    if reason := unavailable():
        raise click.ClickException(reason)
    suite, directory = SUITES[name], INSTALLED / name
    directory.mkdir(parents=True, exist_ok=True)
    suite.install(directory)
    with Network([]) as network, network.entered():
        sys.exit(suite.run(directory, arguments))


if __name__ == "__main__":
    main()
