"""The directory that `raftkv init` writes. Only its owner can read it.

    cluster.json        the hosts and options
    ca.pem, ca.key      the CA. Its key never leaves this directory
    admin-token         the first administrator's token. The hosts get only its hash
    secret              the cluster's secret
    NAME/               everything that one host needs; `install.sh` copies it there
    .retired/NAME/      the folder of a removed host, kept for the files that the administrator added

A file or folder is built under another name and then renamed, so an interrupted run leaves no partial one.
"""

from __future__ import annotations

import secrets
import shutil
import tempfile
import tomllib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import msgspec

from cluster.certificate_authority import LOCAL_HOSTS, Authority
from cluster.deployment import host_files
from cluster.deployment.plan import DeploymentPlan
from cluster.private_files import make_directory, replace_private, sync_name, write_private
from raftkv.access.secret import hash_token, new_token
from raftkv.system.text_files import read_text

PLAN_FILE = "cluster.json"
SETTINGS_FILE = "raftkv.toml"
WHEELS = "raftkv-*.whl"
CERTIFICATE_DAYS = 730  # Apple's systems reject server certificates that last over 825 days

# The CA's validity is extended this long before it expires, so that clients have at least the lifetime of one
# node certificate to get the new ca.pem.
CA_EXTENDED_BEFORE = timedelta(days=2 * CERTIFICATE_DAYS)


class ClusterDirectory:
    """Reads and changes the files. It never contacts a host or the cluster.

    All methods may raise OSError, and ValueError for a file that can't be parsed.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.ca_file = path / "ca.pem"
        self.token_file = path / "admin-token"
        self.secret_file = path / "secret"

    def create(self, plan: DeploymentPlan, wheel: Path | None) -> None:
        """Generates a new cluster. The directory must be empty or missing.

        Without a `wheel`, each host runs the raftkv that it already has.
        """
        with _atomic_directory(self.path) as path:
            building = ClusterDirectory(path)
            Authority.generate(f"raftkv CA {secrets.token_hex(4)}").pair.write(path, "ca")
            token = new_token().text
            write_private(building.token_file, f"{token}\n".encode())
            write_private(building.secret_file, f"{secrets.token_hex(32)}\n".encode())
            building.save_plan(plan)
            for name in plan.hosts:
                make_directory(path / name)
                write_private(path / name / host_files.TOKEN_HASH_FILE, f"{hash_token(token)}\n".encode())
                _write_defaults(plan, name, path / name)
                building._write_identity(plan, name, path / name)
            if wheel is not None:
                building.set_wheel(plan, wheel)

    def plan(self) -> DeploymentPlan:
        try:
            return msgspec.json.decode(read_text(self.path / PLAN_FILE), type=DeploymentPlan)
        except msgspec.MsgspecError as error:
            raise ValueError(f"{PLAN_FILE}: {error}") from error

    def save_plan(self, plan: DeploymentPlan) -> None:
        replace_private(self.path / PLAN_FILE, msgspec.json.format(msgspec.json.encode(plan)) + b"\n")

    def folders(self, plan: DeploymentPlan) -> dict[str, Path]:
        """Returns the folder of each host that has one."""
        return {name: self.path / name for name in plan.hosts if (self.path / name).is_dir()}

    def hosts_with_auto_restore(self, plan: DeploymentPlan) -> list[str]:
        return [
            name
            for name, folder in self.folders(plan).items()
            if host_files.has_auto_restore(read_text(folder / SETTINGS_FILE))
        ]

    def write_joiner(self, plan: DeploymentPlan, name: str, *, model: Path) -> None:
        """Writes a new member's folder as a copy of an existing member's folder, `model`, because members
        need the same limits, stores, keys and release. The model may be the member's own folder, for a move
        to another host."""
        folder = self.path / name
        if folder.exists():
            self._make_joiner(plan, name, folder)
            return
        with _atomic_directory(folder) as building:
            for file in model.iterdir():
                if file.is_file():
                    write_private(building / file.name, file.read_bytes())
            self._make_joiner(plan, name, building)

    def _make_joiner(self, plan: DeploymentPlan, name: str, folder: Path) -> None:
        # install.sh saved another host's SSH destination there.
        (folder / ".ssh-destination").unlink(missing_ok=True)
        _edit_settings(folder, partial(host_files.for_joiner, plan=plan, name=name))
        self._write_identity(plan, name, folder)

    def retire(self, name: str) -> None:
        """Moves a host's folder to `.retired/`, where it replaces any earlier one of that name."""
        if (self.path / name).is_dir():
            retired = self.path / ".retired" / name
            retired.parent.mkdir(mode=0o700, exist_ok=True)
            shutil.rmtree(retired, ignore_errors=True)
            (self.path / name).rename(retired)

    def is_retired(self, name: str) -> bool:
        return name in {folder.name for folder in self.path.glob(".retired/*")}

    def set_members(self, plan: DeploymentPlan, *, moved: str | None = None) -> None:
        """Writes the member list to every folder. Existing entries are kept, except that of the member
        `moved`, whose host may have changed.

        Running nodes know their members from the log. The lists must be current all the same, because a
        restore creates a cluster with exactly these members.
        """
        for name, folder in self.folders(plan).items():
            _edit_settings(folder, partial(host_files.with_members, plan=plan, moved=moved))
            _write_scripts(plan, name, folder)

    def set_settings(self, settings: Mapping[str, Mapping[str, object]]) -> None:
        """Updates raftkv.toml files. `settings` maps a member's name to the settings to change."""
        for name, own in settings.items():
            _edit_settings(self.path / name, partial(host_files.with_settings, settings=own))

    def promote_mirror(self, plan: DeploymentPlan) -> dict[str, str | None]:
        """Makes each host's mirror its primary backup store. Returns the store that each host then has."""
        return {
            name: tomllib.loads(_edit_settings(folder, host_files.with_mirror_promoted)).get("snapshots")
            for name, folder in self.folders(plan).items()
        }

    def remove_tokens(self, plan: DeploymentPlan) -> None:
        """Removes the administrator's token from the folders that release 0.2.0 put it into.

        The cluster must have formed, since its initial members need the token until then.
        """
        for folder in self.folders(plan).values():
            text = _edit_settings(folder, host_files.without_token)
            is_still_used = f'/{host_files.TOKEN_FILE}"' in text
            if not is_still_used:
                (folder / host_files.TOKEN_FILE).unlink(missing_ok=True)

    def set_wheel(self, plan: DeploymentPlan, wheel: Path) -> None:
        """Makes this the release that every host installs."""
        content = wheel.read_bytes()
        for name, folder in self.folders(plan).items():
            _write_scripts(plan, name, folder)
            replace_private(folder / wheel.name, content)
            for other in folder.glob(WHEELS):
                if other.name != wheel.name:
                    other.unlink()

    def copy_secret(self, plan: DeploymentPlan) -> None:
        for name, folder in self.folders(plan).items():
            _write_scripts(plan, name, folder)
            replace_private(folder / "secret", self.secret_file.read_bytes())

    def extend_authority(self) -> datetime | None:
        """Extends the CA if it expires soon, and returns its former expiry date. Otherwise returns None."""
        authority = self._authority()
        # With several certificates in the file, the administrator is changing to another CA. Rewriting the
        # file would drop the others.
        is_alone = self.ca_file.read_bytes().count(b"BEGIN CERTIFICATE") == 1
        if not is_alone or authority.expires > datetime.now(UTC) + CA_EXTENDED_BEFORE:
            return None
        replace_private(self.ca_file, authority.extended().pair.certificate)
        return authority.expires

    def renew(self, plan: DeploymentPlan) -> None:
        """Issues new certificates, and copies the current CA and secret."""
        for name, folder in self.folders(plan).items():
            self._write_identity(plan, name, folder)
        # Earlier releases did not update the member lists when they added a host. A typo in one raftkv.toml
        # must not hold up the renewal: that folder's install.sh will report it.
        for folder in self.folders(plan).values():
            with suppress(ValueError):
                _edit_settings(folder, partial(host_files.with_members, plan=plan, moved=None))

    def _authority(self) -> Authority:
        return Authority.read(self.ca_file, self.path / "ca.key")

    def _write_identity(self, plan: DeploymentPlan, name: str, folder: Path) -> None:
        """Gives a folder a new key and certificate, and the current CA, secret and scripts."""
        hosts = (plan.hosts[name], *plan.aliases, *LOCAL_HOSTS)
        pair = self._authority().node(name, hosts, days=CERTIFICATE_DAYS)
        replace_private(folder / "node.key", pair.key)
        replace_private(folder / "node.pem", pair.certificate)
        for file in (self.ca_file, self.secret_file):
            replace_private(folder / file.name, file.read_bytes())
        _write_scripts(plan, name, folder)


def _write_defaults(plan: DeploymentPlan, name: str, folder: Path) -> None:
    write_private(folder / SETTINGS_FILE, host_files.for_initial_member(plan, name).encode())
    write_private(folder / "raftkv.service", host_files.unit().encode())


def _write_scripts(plan: DeploymentPlan, name: str, folder: Path) -> None:
    """Called along with other changes, so that a folder of an earlier release gets the current scripts."""
    for file, text in host_files.scripts(name, plan.hosts[name]).items():
        replace_private(folder / file, text.encode())
    (folder / "install.sh").chmod(0o700)


def _edit_settings(folder: Path, edit: Callable[[str], str]) -> str:
    """Applies `edit` to the text of the folder's raftkv.toml, and returns the new text."""
    file = folder / SETTINGS_FILE
    try:
        text = edit(read_text(file))
    except ValueError as error:
        raise ValueError(f"{folder.name}/{SETTINGS_FILE}: {error}") from error
    replace_private(file, text.encode())
    return text


@contextmanager
def _atomic_directory(path: Path) -> Iterator[Path]:
    """Yields a private directory that is renamed to `path` if the block succeeds."""
    make_directory(path.parent, 0o777)
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".raftkv-init-") as temporary:
        building = Path(temporary, "new")
        building.mkdir(mode=0o700)
        yield building
        building.rename(path)
    sync_name(path)
