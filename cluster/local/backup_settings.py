"""The backup settings that a local cluster keeps between runs, in DATA_DIR/backups.json.

A URL alone does not identify a backup store: the same `s3://` or `rados://` URL names a different one with
another endpoint or Ceph configuration. So the variables that locate the store are saved with it. Secrets are
never saved, only the paths of the files that contain them.

The settings of earlier stores are kept too, so that a mistyped URL does not lose the key of the correct one.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import click

from cluster.local.data_directory import (
    command_for,
    data_dir_on_port,
    has_offloaded_values,
    own_store,
)
from cluster.private_files import replace_private
from raftkv.config.secrets import NO_KEY_FILE

_TRIAL_STORE = "rados://raftkv/dev"  # `scripts/up --ceph` runs this store.
_PATH_VARIABLES = {
    "rados": ("RAFTKV_CEPH_CONF", "RAFTKV_CEPH_KEYRING"),
    "s3": ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_CA_BUNDLE"),
}
_OTHER_VARIABLES = {
    "rados": ("RAFTKV_CEPH_USER",),
    "s3": ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_PROFILE", "AWS_REGION", "AWS_DEFAULT_REGION"),
}


class BackupSettings(NamedTuple):
    url: str
    key_file: str | None  # an absolute path, or "none"
    variables: Mapping[str, str]

    @classmethod
    def of(cls, url: str, key_file: Path | None) -> BackupSettings:
        """Takes the remaining settings from the environment."""
        return cls(url, key_file_argument(key_file) if key_file else None, _variables_for(url))


def key_file_argument(path: Path) -> str:
    """Returns the `--backup-key-file` for a process that may run in another directory."""
    return str(path if path == NO_KEY_FILE else path.absolute())


class _Saved(NamedTuple):
    current: BackupSettings | None
    by_url: Mapping[str, BackupSettings]
    have_ended: bool = False
    origin: str = ""  # the directory that this one was copied or moved from, if that had a store elsewhere


def choose_backups(
    data_dir: Path,
    *,
    url: str | None,
    key_file: Path | None,
    needs_store: bool,
    reuses_store: bool,
) -> BackupSettings | None:
    """Completes the user's options with the saved settings. Returns None if the cluster has no store.

    The settings outlive the members, so that those which have lost their data wait beside their backup.
    """
    saved = _load(data_dir, ignores_damage=not reuses_store)
    own_url = own_store(data_dir).as_uri()
    if url is None and saved.origin and reuses_store:
        raise click.UsageError(
            f"{data_dir} comes from {saved.origin}, which had a backup store. A copy must not use that "
            "store: pass another --snapshots, or --no-snapshots. After a move, pass --snapshots again."
        )
    if url is None and saved.current and reuses_store:
        url = saved.current.url
        if url != own_url:
            click.echo(f"Backups go to {url}, as before. --no-snapshots stops them.", err=True)
        if url == _TRIAL_STORE and "RAFTKV_CEPH_CONF" not in os.environ:
            click.echo(
                "This command does not start Ceph. To start it too, run "
                f"`{command_for('down', data_dir)}`, and then `scripts/up --ceph`.",
                err=True,
            )
    if url is None and not needs_store and not has_offloaded_values(data_dir):
        return None
    url = url or own_url
    chosen = BackupSettings.of(url, key_file)
    known = saved.by_url.get(url, chosen)
    chosen = chosen._replace(variables={**known.variables, **chosen.variables})
    has_key = key_file or os.environ.get("RAFTKV_BACKUP_KEY")
    return chosen if has_key else chosen._replace(key_file=known.key_file)


def has_saved_store(data_dir: Path) -> bool:
    return _load(data_dir, ignores_damage=True).current is not None


def have_backups_ended(data_dir: Path) -> bool:
    """Whether an earlier run has ended the cluster's backups with `--no-snapshots`."""
    return _load(data_dir, ignores_damage=True).have_ended


def save_backups(data_dir: Path, settings: BackupSettings | None) -> None:
    stores = dict(_load(data_dir, ignores_damage=True).by_url)
    if settings is not None:
        stores[settings.url] = settings
    if not stores:
        (data_dir / "backups.json").unlink(missing_ok=True)
        return
    document = {
        "data_dir": str(data_dir.resolve()),
        "url": settings and settings.url,
        "stores": [each._asdict() for each in stores.values()],
    }
    replace_private(data_dir / "backups.json", f"{json.dumps(document)}\n".encode())


def _variables_for(url: str) -> dict[str, str]:
    scheme = url.partition(":")[0]
    paths, others = _PATH_VARIABLES.get(scheme, ()), _OTHER_VARIABLES.get(scheme, ())
    return {
        name: os.path.abspath(os.path.expanduser(value)) if name in paths else value
        for name in (*paths, *others)
        if (value := os.environ.get(name))
    }


def _load(data_dir: Path, *, ignores_damage: bool) -> _Saved:
    """Reads the saved settings. A copied data directory gets no current backup store, because it must not
    write to the store of the original."""
    record, nothing = data_dir / "backups.json", _Saved(None, {})
    try:
        known = json.loads(record.read_bytes())
        # A backup store inside the data directory moves with it, and still needs its encryption key.
        moved = {own_store(Path(known["data_dir"])).as_uri(): own_store(data_dir).as_uri()}
        by_url = {}
        for each in known.get("stores", [known]):  # A file of 0.7.0 is one store's entry.
            url, key_file = moved.get(each["url"], str(each["url"])), each["key_file"]
            variables = dict(each.get("variables", {}))
            by_url[url] = BackupSettings(url, key_file and str(key_file), variables)
        is_original = known["data_dir"] == str(data_dir.resolve())
        current = moved.get(known["url"], known["url"] if is_original else "")
        origin = known["data_dir"] if current == "" and known["url"] else ""
        return _Saved(by_url.get(current), by_url, have_ended=known["url"] is None, origin=origin)
    except FileNotFoundError:
        return nothing
    except (ValueError, KeyError, TypeError) as error:
        if ignores_damage:
            return nothing
        raise click.ClickException(
            f"{record} is unreadable ({error}). Delete it, and pass --snapshots."
        ) from error


def local_store_variables(client_url: str, store_url: str) -> Mapping[str, str]:
    """Returns the variables that locate the store, if this user's `raftkv up` runs the node at `client_url`.

    Another user's settings are not trusted, because an AWS configuration file can name a program to run.
    """
    node = urlsplit(client_url)
    data_dir = data_dir_on_port(node.port) if node.hostname == "127.0.0.1" and node.port else None
    if data_dir is None or data_dir.stat().st_uid != os.geteuid():
        return {}
    saved = _load(data_dir, ignores_damage=True).current
    return saved.variables if saved and saved.url.partition("?")[0].rstrip("/") == store_url else {}


def trial_ceph_dir(data_dir: Path) -> Path | None:
    """Returns the directory of the Ceph that `scripts/up --ceph` created for this cluster, if it exists."""
    saved = _load(data_dir, ignores_damage=True).current
    if saved is None or saved.url != _TRIAL_STORE:
        return None
    # A file that 0.7.0 saved has no variables.
    default = Path(os.environ.get("CEPH_DIR") or "raftkv-ceph", "ceph.conf")
    directory = Path(saved.variables.get("RAFTKV_CEPH_CONF", default)).parent
    return directory if (directory / "created").exists() else None


if __name__ == "__main__":  # scripts/up runs this module.
    print(trial_ceph_dir(Path(sys.argv[1])) or "")
