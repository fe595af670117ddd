"""The backup settings that a local cluster keeps between runs, in DATA_DIR/backups.json.

A URL alone does not identify a backup store: the same `s3://` or `rados://` URL names a different one with
another endpoint or Ceph configuration. So the variables that locate the store are saved with it. Secrets are
never saved, only the paths of the files that contain them.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import click

from cluster.local.data_directory import has_members, has_offloaded_values, own_store
from cluster.private_files import replace_private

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
    key_file: str | None  # an absolute path
    has_key: bool  # The store is encrypted, with the key in `key_file` or in RAFTKV_BACKUP_KEY.
    variables: Mapping[str, str]

    @classmethod
    def of(cls, url: str, key_file: Path | None) -> BackupSettings:
        """Takes the remaining settings from the environment."""
        has_key = bool(key_file or os.environ.get("RAFTKV_BACKUP_KEY"))
        return cls(url, str(key_file.absolute()) if key_file else None, has_key, _variables_for(url))


def choose_backups(
    data_dir: Path, *, url: str | None, key_file: Path | None, needs_store: bool, reuses_store: bool
) -> BackupSettings | None:
    """Completes the user's options with the saved settings. Returns None if the cluster has no store."""
    saved, own_url = _load(data_dir, ignores_damage=not reuses_store), own_store(data_dir).as_uri()
    if url is None and saved and reuses_store:
        url = saved.url
        if url != own_url:
            click.echo(f"Backups go to {url}, as before. --no-snapshots stops them.", err=True)
        if url == _TRIAL_STORE and "RAFTKV_CEPH_CONF" not in os.environ:
            click.echo(
                "This command does not start Ceph. To start it too, use `scripts/up --ceph`.", err=True
            )
    if url is None and not needs_store and not has_offloaded_values(data_dir):
        return None
    url = url or own_url
    chosen = BackupSettings.of(url, key_file)
    if saved is None or saved.url != url:
        return chosen
    chosen = chosen._replace(variables={**saved.variables, **chosen.variables})
    return chosen if chosen.has_key else chosen._replace(key_file=saved.key_file, has_key=saved.has_key)


def warn_of_missing_key(data_dir: Path, chosen: BackupSettings) -> None:
    saved = _load(data_dir, ignores_damage=True)
    if saved and saved.has_key and not (chosen.key_file or os.environ.get("RAFTKV_BACKUP_KEY")):
        result = "fail" if chosen.url == saved.url else "not be encrypted"
        click.echo(
            "raftkv: warning: the last run had a backup key, but this one has none, so backups to "
            f"{chosen.url} will {result}. Pass --backup-key-file, or set RAFTKV_BACKUP_KEY.",
            err=True,
        )


def save_backups(data_dir: Path, settings: BackupSettings | None) -> None:
    if settings is None:
        (data_dir / "backups.json").unlink(missing_ok=True)
    else:
        document = settings._asdict() | {"data_dir": str(data_dir.resolve())}
        replace_private(data_dir / "backups.json", f"{json.dumps(document)}\n".encode())


def _variables_for(url: str) -> dict[str, str]:
    scheme = url.partition(":")[0]
    paths, others = _PATH_VARIABLES.get(scheme, ()), _OTHER_VARIABLES.get(scheme, ())
    return {
        name: os.path.abspath(os.path.expanduser(value)) if name in paths else value
        for name in (*paths, *others)
        if (value := os.environ.get(name))
    }


def _load(data_dir: Path, *, ignores_damage: bool) -> BackupSettings | None:
    """Returns None for a directory that was copied, whose cluster must stay out of the original's store."""
    record = data_dir / "backups.json"
    try:
        known = json.loads(record.read_bytes())
        url, key_file = str(known["url"]), known["key_file"] and str(known["key_file"])
        if known["data_dir"] != str(data_dir.resolve()):
            if url != own_store(Path(known["data_dir"])).as_uri():
                return None
            url = own_store(data_dir).as_uri()  # This store has moved with the directory, and needs its key.
        saved = BackupSettings(url, key_file, bool(known.get("has_key")), dict(known.get("variables", {})))
        return saved if has_members(data_dir) else None
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError) as error:
        if ignores_damage:
            return None
        raise click.ClickException(
            f"{record} is unreadable ({error}). Delete it, and pass --snapshots."
        ) from error


def trial_ceph_dir(data_dir: Path) -> Path | None:
    """Returns the directory of the Ceph that `scripts/up --ceph` created for this cluster, if it exists."""
    saved = _load(data_dir, ignores_damage=True)
    if saved is None or saved.url != _TRIAL_STORE:
        return None
    default = Path(os.environ.get("CEPH_DIR") or "raftkv-ceph", "ceph.conf")  # 0.7.0 saved no variables.
    directory = Path(saved.variables.get("RAFTKV_CEPH_CONF", default)).parent
    return directory if (directory / "created").exists() else None


if __name__ == "__main__":  # for scripts/up
    print(trial_ceph_dir(Path(sys.argv[1])) or "")
