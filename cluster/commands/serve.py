"""`raftkv serve`: runs one node. Its options are generated from the table in `raftkv/config/settings.py`."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import click

from raftkv.config.deprecated import DEPRECATED
from raftkv.config.load import Config, load
from raftkv.config.settings import SETTINGS, Setting
from raftkv.config.variables import unknown_variable_warnings
from raftkv.errors import ConfigError

_Command = TypeVar("_Command", bound=Callable[..., Any])

EXAMPLE = """\b
Example, the first of three nodes:
  raftkv serve --name n1 --data-dir /var/lib/raftkv --secret-file /etc/raftkv/secret \\
    --api 10.0.0.1:8400 --raft 10.0.0.1:8401 \\
    --member n1=10.0.0.1:8401,http://10.0.0.1:8400 \\
    --member n2=10.0.0.2:8401,http://10.0.0.2:8400 \\
    --member n3=10.0.0.3:8401,http://10.0.0.3:8400"""


def setting_options(command: _Command) -> _Command:
    """Adds one option per setting. Values stay strings for the settings' own parsers, so that an invalid
    flag, variable or TOML line gets the same error."""
    for setting in reversed((*SETTINGS, *DEPRECATED)):
        command = click.option(
            setting.flag,
            setting.name,
            help=_help_of(setting),
            hidden=setting in DEPRECATED,
            **_form_of(setting),
        )(command)
    return command


def _form_of(setting: Setting) -> dict[str, Any]:
    if setting.switch:
        return {"is_flag": True, "flag_value": "true", "default": None}
    if setting.repeated:
        return {"multiple": True, "metavar": setting.allowed.split(",")[0].upper()}
    return {"metavar": "VALUE"}


def _help_of(setting: Setting) -> str:
    default = "required" if setting.required else f"default: {setting.default_text}"
    return f"{setting.help} [{setting.allowed}; {default}; {setting.environment}]"


@click.command(epilog=EXAMPLE)
@click.option(
    "--config",
    "config_file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="TOML file with settings by the same names (data_dir = …). [RAFTKV_CONFIG]",
)
@click.option(
    "--check",
    is_flag=True,
    help="Check the settings and certificates, then exit. With several members, also try this node's ports "
    "and store, and everyone's addresses, so run it on the node's machine.",
)
@setting_options
def serve(config_file: Path | None, check: bool, **flags: object) -> None:
    """Run one node in the foreground.

    A setting can be a flag, an environment variable or a line of the TOML file. A flag wins over the
    environment, and that over the file. On SIGTERM the node hands leadership over, answers open requests, and
    exits within 10 s.
    """
    try:
        config = load(flags, os.environ, config_file=config_file)
        if check:
            sys.exit(_check(config))
    except ConfigError as error:
        for warning in unknown_variable_warnings(os.environ):  # A typo may be the cause.
            click.echo(f"raftkv serve: warning: {warning}", err=True)
        click.echo(f"raftkv serve: {error}", err=True)
        sys.exit(2)
    from raftkv.server.main import run

    sys.exit(run(config))


def _check(config: Config) -> int:
    """Prints what the check found, and returns the exit code. Raises ConfigError."""
    from cluster.diagnosis.store import check_store
    from raftkv.backup.bucket_url import open_bucket
    from raftkv.server.preflight import check, tries_this_machine
    from raftkv.server.wiring import store_environment

    findings = check(config)
    if config.snapshots is not None and tries_this_machine(config):
        open_store = partial(open_bucket, config.snapshots, store_environment(config), config.backup_keys)
        findings.errors += (each.detail for each in check_store(open_store) if each.state == "fail")
    for warning in findings.warnings:
        click.echo(f"raftkv serve: warning: {warning}", err=True)
    for error in findings.errors:
        click.echo(f"raftkv serve: {error}", err=True)
    if findings.errors:
        return 2
    click.echo("the settings are valid")
    return 0
