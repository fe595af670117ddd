"""Finds the backup store of the running cluster, for the commands in which `--from` is optional.

`cluster_store_option` only collects the options. The command passes them to `locate_store`, which may contact
the cluster.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import wraps
from typing import Any, NamedTuple

import click
from click.core import ParameterSource

from cluster.backups.freshness import NODE_S, formed_status
from cluster.commands.backups.store_options import opened_store, store_option
from cluster.commands.connection import client_settings, connection_options
from cluster.commands.failures import exit_on_error
from cluster.local.backup_settings import local_store_variables
from raftkv.backup.reading.recovery import Target
from raftkv.client import ClientError, SyncClient
from raftkv.errors import StoreUnavailable, without_credentials


class StoreOptions(NamedTuple):
    url: str | None
    flag: str  # the name of the option for `url`
    endpoints: tuple[str, ...]
    timeout_s: float
    may_disagree: bool  # The command is about a cluster, but `url` is only inherited from the environment.


class StoreLocation(NamedTuple):
    url: str
    cluster: str  # the id of the running cluster if it was found to use this store, or else ""

    def complete(self, target: Target) -> Target:
        """Returns `target`, in the running cluster unless it names another."""
        return replace(target, cluster=target.cluster or self.cluster)


def cluster_store_option(
    command: Callable[..., None], flags: Sequence[str] = ("--from", "--store"), *, connects: bool = False
) -> Callable[..., None]:
    """Adds an optional `store_option` and `connection_options`, passed to the command as `store_options`.
    Pass `connects=True` for a command that declares the connection options itself."""

    @wraps(command)
    def run(
        *args: Any, url: str | None, endpoints: tuple[str, ...], timeout_s: float, **options: Any
    ) -> None:
        source_of = click.get_current_context().get_parameter_source
        uses_cluster = connects or source_of("endpoints") is not ParameterSource.DEFAULT
        may_disagree = uses_cluster and source_of("url") is ParameterSource.ENVIRONMENT
        if connects:
            options |= {"endpoints": endpoints, "timeout_s": timeout_s}
        command(
            *args, store_options=StoreOptions(url, flags[0], endpoints, timeout_s, may_disagree), **options
        )

    return store_option(run if connects else connection_options(run), flags, required=False)


def locate_store(options: StoreOptions) -> StoreLocation:
    """Returns the store that the user has specified, or else asks the cluster for its own. Exits if that
    fails."""
    if not options.url:
        node = _read_status(options)
        return StoreLocation(store_of(node, options.flag), node["cluster_id"])
    if options.may_disagree:
        running = _running_cluster_in(
            options.url, options.endpoints, min(options.timeout_s, NODE_S), options.flag
        )
        return StoreLocation(options.url, running)
    return StoreLocation(options.url, cluster="")


def _read_status(options: StoreOptions) -> Mapping[str, Any]:
    with (
        exit_on_error(),
        SyncClient(options.endpoints, timeout_s=options.timeout_s, **client_settings()) as client,
    ):
        try:
            return formed_status(client)
        except ClientError:
            click.echo(
                f"raftkv: without a running cluster, specify the backup store with {options.flag}", err=True
            )
            raise


def _running_cluster_in(url: str, endpoints: tuple[str, ...], timeout_s: float, flag: str) -> str:
    """Returns the id of the cluster at `endpoints` if it responds and has backups at `url`, or else "".
    Raises UsageError if it may use another store.

    In a pod, RAFTKV_SNAPSHOTS names the cluster's own store. In a shell, it may be left from other work.
    """
    try:
        with SyncClient(endpoints, timeout_s=timeout_s, **client_settings()) as client:
            node = formed_status(client)
    except (ClientError, click.UsageError):  # The store is most needed when the cluster is gone.
        return ""
    if not node["cluster_id"]:  # The node is waiting for a cluster.
        return ""
    with opened_store(url) as store:
        clusters = store.clusters()
    is_there = node["cluster_id"] in clusters
    if (node.get("archive") or {}).get("store") != store.url or (clusters and not is_there):
        raise click.UsageError(
            f"RAFTKV_SNAPSHOTS names {store.url}, but the cluster at {without_credentials(endpoints[0])} may "
            f"back up elsewhere. To use the store in the variable, pass it with {flag}. To use the "
            "cluster's, unset the variable"
        )
    return str(node["cluster_id"]) if is_there else ""


def store_of(node: Mapping[str, Any], flag: str = "--from") -> str:
    """Returns the URL of the store that a node's status names. Exits unless this machine can open it."""
    if not node.get("archive"):
        raise click.UsageError(
            f"{node['name']} has no backup store: start the nodes with --snapshots URL, or specify {flag} URL"
        )
    url: str = node["archive"]["store"]
    click.echo(f"raftkv: the cluster sends its backups to {url}", err=True)
    adopt_store_variables(node)
    with opened_store(url) as store:
        # On this machine, the same path or pool may lead to the store of another cluster.
        has_backed_up = node["archive"].get("id") or (node.get("log_archive") or {}).get("index")
        if store.is_new() or (
            has_backed_up and (held := store.clusters()) and node["cluster_id"] not in held
        ):
            raise StoreUnavailable(
                f"this machine can't see the cluster's store {store.url}. Run this command on a member, or "
                "mount the store here. To list snapshots through the cluster, use `raftkv snapshot list`",
                reason="no_store",
            )
    return url


def adopt_store_variables(node: Mapping[str, Any]) -> None:
    """If `raftkv up` runs this node, sets the variables with which it opens its backup store.

    They have to be in the environment, because boto3 reads its settings from there.
    """
    url = node["archive"]["store"]
    for member in node.get("peers", ()):
        if member["name"] == node["name"] and "client_url" in member:
            for name, value in local_store_variables(member["client_url"], url).items():
                os.environ.setdefault(name, value)
