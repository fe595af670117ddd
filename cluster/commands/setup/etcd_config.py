"""`raftkv etcd-config`: turns the settings of an etcd member into a `raftkv.toml`."""

from __future__ import annotations

import os
import secrets
from pathlib import Path

import click

from cluster.migration import etcd_settings
from cluster.migration.translation import Translation, translate
from raftkv.config.load import load
from raftkv.errors import ConfigError
from raftkv.system.text_files import NotText, read_text

_FILE = click.Path(dir_okay=False, path_type=Path)


@click.command(
    "etcd-config",
    epilog="""\b
Examples:
  raftkv etcd-config --file /etc/kubernetes/manifests/etcd.yaml --member-list members.json > raftkv.toml
  raftkv etcd-config --file /etc/default/etcd --data-dir /var/lib/raftkv > raftkv.toml
  raftkv etcd-config -- --name n1 --listen-client-urls http://127.0.0.1:2379 > raftkv.toml

Exit codes: 0 success, 1 omitting a setting would weaken security, 2 the settings cannot be converted.""",
)
@click.option(
    "--file",
    type=_FILE,
    help="etcd YAML configuration file, environment file with ETCD_* variables, or Pod manifest generated "
    "by kubeadm.",
)
@click.option(
    "--member-list",
    type=_FILE,
    help="File containing the output of `etcdctl member list -w json`. [default: the members in "
    "initial-cluster]",
)
@click.option(
    "--data-dir",
    metavar="DIR",
    help="Data directory for raftkv. [default: the etcd data directory with the suffix -raftkv]",
)
@click.option(
    "--secret-file",
    metavar="FILE",
    default="/etc/raftkv/secret",
    show_default=True,
    help="Path of the cluster secret file on the node.",
)
@click.option(
    "--accept",
    "accepted",
    multiple=True,
    metavar="SETTING",
    help="Omit this etcd setting even though doing so weakens security. Can be repeated.",
)
@click.argument("flags", nargs=-1)
def etcd_config(
    file: Path | None,
    member_list: Path | None,
    data_dir: str | None,
    secret_file: str,
    accepted: tuple[str, ...],
    flags: tuple[str, ...],
) -> None:
    """Convert the configuration of an etcd member to a raftkv.toml, and print it.

    Settings are read from ETCD_* environment variables, then from --file, and then from the etcd FLAGS after
    `--`. Settings that have no raftkv equivalent are reported on stderr. Run the command once for each
    member.
    """
    try:
        translation = translate(_read_settings(file, flags), _read(member_list) if member_list else None)
        if data_dir is not None:
            translation.settings["data_dir"] = data_dir
        # A node would do the same checks. The real secret need not exist yet.
        load(translation.settings, {"RAFTKV_SECRET": secrets.token_hex(32)})
    except (ValueError, ConfigError) as error:
        raise click.UsageError(str(error)) from None
    translation.settings["secret_file"] = secret_file
    _report(translation, {name.lstrip("-") for name in accepted})
    click.echo(translation.toml(), nl=False)


def _read_settings(file: Path | None, flags: tuple[str, ...]) -> etcd_settings.EtcdSettings:
    settings = etcd_settings.from_environment(os.environ)
    if file is not None:
        settings |= _parse(file)
    settings |= etcd_settings.from_flags(flags)
    if "config-file" in settings:  # With that, etcd ignores all other settings.
        settings = _parse(Path(settings["config-file"]))
    if not settings:
        raise ValueError(
            "there are no settings to convert: specify --file, etcd flags after --, or ETCD_* variables"
        )
    return settings


def _parse(path: Path) -> etcd_settings.EtcdSettings:
    text = _read(path)
    try:
        return etcd_settings.from_file(text)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error


def _read(path: Path) -> str:
    try:
        return read_text(path)
    except OSError as error:
        raise ValueError(f"{path} can't be read: {error.strerror}") from error
    except NotText as error:
        raise ValueError(f"{path}: {error}") from error


def _report(translation: Translation, accepted: set[str]) -> None:
    """Reports the settings that were not translated. Raises ClickException if leaving one out is a security
    risk, unless the operator has accepted that."""
    accepted_risks = {name: reason for name, reason in translation.risks.items() if name in accepted}
    for name, reason in sorted((translation.left_out | accepted_risks).items()):
        click.echo(f"left out: {name}: {reason}", err=True)
    for warning in translation.warnings:
        click.echo(f"warning: {warning}", err=True)
    risks = [f"  {name}: {reason}" for name, reason in translation.risks.items() if name not in accepted]
    if risks:
        lines = ("leaving out these settings would weaken security:", *risks)
        raise click.ClickException("\n".join((*lines, "To continue without one, add --accept SETTING.")))
