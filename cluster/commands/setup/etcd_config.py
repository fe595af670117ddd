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

Exit codes: 0 done, 1 leaving a setting out would weaken security, 2 the settings can't be translated.""",
)
@click.option(
    "--file",
    type=_FILE,
    help="etcd's YAML file, a file of ETCD_* variables, or the manifest of etcd's Pod, as kubeadm writes it.",
)
@click.option(
    "--member-list",
    type=_FILE,
    help="The output of `etcdctl member list -w json`. [default: the members in initial-cluster]",
)
@click.option("--data-dir", metavar="DIR", help="raftkv's data directory. [default: etcd's, plus -raftkv]")
@click.option(
    "--secret-file",
    metavar="FILE",
    default="/etc/raftkv/secret",
    show_default=True,
    help="Where the node will find the secret that all members share.",
)
@click.option(
    "--accept",
    "accepted",
    multiple=True,
    metavar="SETTING",
    help="Leave out this setting of etcd, although that weakens security. Repeatable.",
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
    """Print a raftkv.toml for the settings of an etcd member.

    It reads the ETCD_* variables of the environment, then --file, then etcd's FLAGS after `--`. Each setting
    that has no equivalent is named on stderr. Run it for every member.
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
        raise ValueError("there are no settings of etcd: give --file, flags after --, or ETCD_* variables")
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
    """Raises ClickException if there is a risk that the operator has not accepted."""
    accepted_risks = {name: reason for name, reason in translation.risks.items() if name in accepted}
    for name, reason in sorted((translation.left_out | accepted_risks).items()):
        click.echo(f"left out: {name}: {reason}", err=True)
    for warning in translation.warnings:
        click.echo(f"warning: {warning}", err=True)
    risks = [f"  {name}: {reason}" for name, reason in translation.risks.items() if name not in accepted]
    if risks:
        lines = ("leaving out these settings would weaken security:", *risks)
        raise click.ClickException("\n".join((*lines, "To go on without one, add --accept SETTING.")))
