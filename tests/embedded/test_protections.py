"""A protection ends only by name, in restarts, copies, restores and recoveries."""

import asyncio
import re
import secrets
import tomllib
from functools import partial

import pytest
import tomlkit
from click.testing import CliRunner

from cluster.cli import cli
from cluster.deployment.host_files import with_mirror_promoted
from cluster.local.backup_settings import BackupSettings, have_backups_ended, save_backups
from raftkv.embedded import Node
from raftkv.errors import ConfigError
from raftkv.levels import LEVEL_MIN
from raftkv.node.raft_node import RaftNode
from raftkv.node.salvage import read_salvaged
from raftkv.node.startup import LOG_BYTES_KEPT
from raftkv.raft import protocol
from tests.support.waiting import wait_until

VALUE = b"nobody reads this on a disk"
MEMBER = "--member=n1=127.0.0.1:1,http://127.0.0.1:2"


class Site:
    """A node's directory, with the settings of all four protections."""

    def __init__(self, root, started):
        self._started = started  # every `RaftNode` so far
        self.root, self.key = root, root / "key"
        self.key.write_text(secrets.token_hex(32))
        self.key.chmod(0o600)
        self.settings = {
            "snapshots": self.url("store"),
            "mirror": self.url("mirror"),
            "backup_key_file": self.key,
            "encrypt_data_dir": True,
        }

    def url(self, name):
        return (self.root / name).as_uri()

    def only(self, *names):
        return {name: self.settings[name] for name in names}

    def node(self, directory="node", **settings):
        return Node(data_dir=self.root / directory, **settings)

    def run(self, directory="node", **settings):
        """Runs a node until the cluster has recorded its settings, and its backup is current."""
        with self.node(directory, **settings) as node:
            node.client.put("secret", VALUE)
            raft = self._started[-1]
            wait_until(lambda: asyncio.run_coroutine_threadsafe(is_settled(raft), raft._loop).result())

    def refusal(self, directory="node", **settings):
        with pytest.raises(ConfigError) as caught, self.node(directory, **settings):
            pass
        return str(caught.value)

    def check(self, *names, option="--check", code=0, **settings):
        """Runs `serve --check` with the named settings of the site, and any others."""
        variables = {
            f"RAFTKV_{name.upper()}": "true" if value is True else str(value)
            for name, value in (self.only(*names) | settings).items()
        }
        flags = ("--name=n1", MEMBER, f"--data-dir={self.root / 'node'}")
        return raftkv("serve", option, *flags, code=code, RAFTKV_SECRET="s" * 32, **variables)

    def files(self, directory):
        paths = (self.root / directory).rglob("*")
        return {path: path.read_bytes() for path in paths if path.is_file() and path.parent.name != "reserve"}

    def is_encrypted(self, directory):
        starts = (content[:7] for path, content in self.files(directory).items() if "manifest" in path.name)
        (verdict,) = {start == b"rkv-enc" for start in starts}
        return verdict


async def is_settled(raft):
    """Runs on the node's event loop, because another thread could see its state half changed."""
    membership, jobs, settings = raft.engine.core.committed_membership, raft._stores, raft._protections
    if jobs is not None:
        is_current = jobs.archived() >= raft.machine.applied_index
        if not (jobs.uses_own_store and is_current and bool(membership.copies) == settings.has_mirror):
            return False
    wanted = settings.to_record(membership, is_store_in_use=jobs is not None)
    return membership.level == protocol.PROTOCOL and (
        membership.level == LEVEL_MIN or membership.protections == wanted
    )


def raftkv(*arguments, code=0, **variables):
    result = CliRunner().invoke(cli, list(map(str, arguments)), env=variables)
    assert result.exit_code == code, result.output
    return result.output


@pytest.fixture
def site(tmp_path, monkeypatch):
    started, start = [], RaftNode.start
    monkeypatch.setattr(RaftNode, "start", lambda node: started.append(node) or start(node))
    monkeypatch.chdir(tmp_path)
    return Site(tmp_path, started)


@pytest.fixture(params=["this release", "previous release"])
def protect(request, site, monkeypatch):
    """Creates the data of a node with the named protections. The previous level has no record of them."""

    def run(*names):
        with monkeypatch.context() as patch:
            if request.param == "previous release":
                patch.setattr(protocol, "PROTOCOL", LEVEL_MIN)
            site.run(**site.only(*names))

    return run


def test_backups_end_only_by_name(site, protect):
    protect("snapshots")
    refusal = site.refusal()
    assert f"set --snapshots {site.url('store')}," in refusal
    assert "set --snapshots none" in refusal
    site.run(snapshots="none")
    site.run()
    site.run(**site.only("snapshots"))
    assert "--snapshots none" in site.refusal()


def test_a_mirror_ends_only_by_name(site, protect):
    protect("snapshots", "mirror")
    refusal = site.refusal(**site.only("snapshots"))
    assert f"set --mirror {site.url('mirror')}," in refusal
    assert "set --mirror none" in refusal
    site.run(**site.only("snapshots"), mirror="none")
    site.run(**site.only("snapshots"))


def test_ending_the_backups_needs_no_word_of_their_mirror_or_key(site):
    site.run(**site.only("snapshots", "mirror", "backup_key_file"))
    site.run(snapshots="none")
    site.run()
    assert "--backup-key-file none" in site.refusal(snapshots=site.url("new"))


def test_backups_become_plaintext_only_by_name(site, protect):
    protect("snapshots", "backup_key_file")
    for store in ("store", "new"):
        assert "set --backup-key-file none" in site.refusal(snapshots=site.url(store))
    assert not (site.root / "new").exists()
    site.run(snapshots=site.url("new"), backup_key_file="none")
    site.run(snapshots=site.url("new"))


@pytest.mark.parametrize("protect", ["previous release"], indirect=True)
@pytest.mark.parametrize("is_encrypted", [True, False])
def test_an_upgrade_during_an_outage_of_the_store_does_not_end_its_encryption(site, protect, is_encrypted):
    protect("snapshots", *(["backup_key_file"] if is_encrypted else []))
    away = (site.root / "store").rename(site.root / "away")
    with site.node(**site.only("snapshots")) as node:
        wait_until(lambda: node.client.status()["protocol_level"] == protocol.PROTOCOL)
        away.rename(site.root / "store")
        if is_encrypted:
            wait_until(lambda: node.client.status()["encrypted"])
        copy = ("backup", "create", site.root / "copy", f"--endpoints={node.url}")
        raftkv(*copy, code=2 if is_encrypted else 0)
    if is_encrypted:
        assert "set --backup-key-file none" in site.refusal(snapshots=site.url("new"))
    else:
        site.run(snapshots=site.url("new"))


def test_a_move_to_another_store_needs_only_its_url(site, protect):
    protect("snapshots")
    site.run(snapshots=site.url("new"))
    assert site.url("new") in site.refusal()


def test_a_key_that_the_store_has_rejected_can_be_dropped(site):
    site.run(**site.only("snapshots"))
    with site.node(**site.only("snapshots", "backup_key_file")) as node:
        wait_until(lambda: "is not encrypted" in str(node.client.status()["alarms"]))
    site.run(**site.only("snapshots"))


def test_a_disk_is_decrypted_only_by_name(site, protect):
    protect("backup_key_file", "encrypt_data_dir")
    assert "set --no-encrypt-data-dir" in site.refusal(**site.only("backup_key_file"))
    site.run(**site.only("backup_key_file"), encrypt_data_dir=False)
    assert any(VALUE in content for content in site.files("node").values())
    site.run()


def test_one_refusal_names_every_omission_and_changes_no_file(site):
    site.run(**site.settings)
    before = site.files("node")
    refusal = site.refusal(**site.only("backup_key_file"))
    assert site.files("node") == before
    assert all(flag in refusal for flag in ("--snapshots none", "--mirror none", "--no-encrypt-data-dir"))


@pytest.mark.parametrize("option", ["--check", "--check-storage"])
def test_a_check_rejects_what_the_start_would(site, protect, option):
    check = partial(site.check, option=option)
    assert check() == "the settings are valid\n"
    assert not (site.root / "node").exists()
    protect(*site.settings)
    before = site.files("node")
    assert site.refusal(**site.only("backup_key_file")) in check("backup_key_file", code=2)
    assert "--mirror none" in check("snapshots", "backup_key_file", "encrypt_data_dir", code=2)
    assert "key" in check("snapshots", "mirror", code=2)
    check("backup_key_file", snapshots="none", encrypt_data_dir="false")
    assert site.files("node") == before
    with site.node(**site.settings):
        assert "warning" not in check(*site.settings)
        assert "--no-encrypt-data-dir" in check("snapshots", "mirror", "backup_key_file", code=2)


@pytest.mark.parametrize("is_encrypted", [True, False])
def test_a_check_rejects_a_move_to_plaintext(site, protect, is_encrypted):
    protect("snapshots", *(["backup_key_file"] if is_encrypted else []))
    output = site.check(snapshots=site.url("new"), code=2 if is_encrypted else 0)
    assert ("set --backup-key-file none" in output) == is_encrypted


def test_a_check_reads_the_latest_record_in_a_long_journal(site):
    site.run(**site.only("snapshots"))
    with site.node(snapshots="none") as node:
        for _ in range(3 * LOG_BYTES_KEPT >> 19):
            node.client.put("large", bytes(1 << 19))
    site.run(snapshots="none")
    site.check()
    site.run(**site.only("snapshots"))
    site.check(code=2)


def test_a_check_says_that_it_could_not_read_the_data(site):
    site.run()
    for segment in site.root.glob("node/journal/*.journal"):
        segment.write_bytes(b"damaged" * 100)
    assert "could not compare the settings" in site.check()


def test_a_cluster_without_protections_accepts_their_end(site):
    site.run(snapshots="none", mirror="none", backup_key_file="none", encrypt_data_dir=False)
    site.run()


@pytest.mark.parametrize("command", [("create",), ("download", "latest")])
@pytest.mark.parametrize("protection", ["snapshots", "encrypt_data_dir"])
def test_a_copy_is_in_plaintext_only_by_name(site, command, protection):
    with site.node(**site.only(protection, "backup_key_file")) as node:
        node.client.put("secret", VALUE)
        node.client.create_snapshot()
        copy = partial(raftkv, "backup", *command, f"--endpoints={node.url}")
        assert "set --backup-key-file none" in copy(site.root / "copy", code=2)
        assert not (site.root / "copy").exists()
        copy(site.root / "copy", f"--backup-key-file={site.key}")
        copy(site.root / "by-variable", RAFTKV_BACKUP_KEY=site.key.read_text())
        copy(site.root / "plain", "--backup-key-file=none")
    assert [site.is_encrypted(each) for each in ("copy", "by-variable", "plain")] == [True, True, False]


def test_a_key_that_encrypts_nothing_is_not_needed_for_a_copy(site):
    with site.node(**site.only("backup_key_file")) as node:
        raftkv("backup", "create", site.root / "copy", f"--endpoints={node.url}", RAFTKV_SNAPSHOTS="none")
    assert not site.is_encrypted("copy")


def restore(site, directory, *options):
    source = (f"--from={site.url('store')}", f"--backup-key-file={site.key}")
    target = ("--only=n1", MEMBER, f"--data-dir={site.root / directory}")
    return raftkv("backup", "restore", *source, *target, *options)


def recover(site, directory, *options):
    source = (f"--from={site.root / 'node'}", f"--backup-key-file={site.key}")
    target = (MEMBER, f"--data-dir={site.root / directory}")
    return raftkv("cluster", "recover", "--unsafe", *source, *target, *options)


@pytest.mark.parametrize("rebuild", [restore, recover])
@pytest.mark.parametrize("encrypts_disk", [True, False])
def test_a_new_cluster_keeps_the_encryption_of_its_source(site, rebuild, encrypts_disk):
    site.run(**site.only("snapshots", "backup_key_file"), encrypt_data_dir=encrypts_disk)
    rebuild(site, "kept")
    rebuild(site, "plain", "--no-encrypt-data-dir")
    assert (site.is_encrypted("kept"), site.is_encrypted("plain")) == (encrypts_disk, False)
    assert "set --backup-key-file none" in site.refusal("plain", snapshots=site.url("new"))
    site.run("kept", **site.only("snapshots", "backup_key_file"), encrypt_data_dir=encrypts_disk or None)


@pytest.mark.parametrize("protect", ["previous release"], indirect=True)
def test_an_older_encrypted_backup_gets_plaintext_disks_only_by_name(site, protect):
    protect("snapshots", "backup_key_file")
    restore(site, "restored")
    restore(site, "plain", "--no-encrypt-data-dir")
    recover(site, "recovered")  # The disk shows that it is not encrypted.
    assert [site.is_encrypted(each) for each in ("restored", "plain", "recovered")] == [True, False, False]
    settings = site.only("snapshots", "backup_key_file")
    assert "set --no-encrypt-data-dir" in site.refusal("restored", **settings)
    site.run("restored", **settings, encrypt_data_dir=False)


@pytest.mark.parametrize(
    ("rebuild", "options", "needs_store"),
    [
        (recover, (), True),
        (recover, ("--snapshots=none",), False),
        (recover, ("--copy",), False),
        (restore, ("--snapshots=new",), True),
        (restore, ("--snapshots=new", "--copy"), False),
        (restore, ("--snapshots=none",), False),
        (restore, ("--copy",), False),
        (restore, (), True),
    ],
)
def test_a_new_cluster_needs_the_store_that_it_was_meant_to_have(site, rebuild, options, needs_store):
    site.run(**site.only("snapshots", "backup_key_file"))
    rebuild(site, "rebuilt", *options)
    if needs_store:
        assert "set --snapshots URL. To end them, set --snapshots none" in site.refusal("rebuilt")
        site.run("rebuilt", snapshots="none")
    site.run("rebuilt")


@pytest.mark.parametrize("rebuild", [restore, recover])
@pytest.mark.parametrize("mirror", ["new-mirror", "none"])
def test_a_new_cluster_loses_its_mirror_only_by_name(site, protect, rebuild, mirror):
    protect("snapshots", "mirror", "backup_key_file")
    assert " --snapshots URL --mirror URL " in rebuild(site, "rebuilt", "--no-encrypt-data-dir")
    settings = {"snapshots": site.url("new"), **site.only("backup_key_file")}
    assert "set --mirror URL. To end it" in site.refusal("rebuilt", **settings)
    site.run("rebuilt", **settings, mirror=mirror if mirror == "none" else site.url(mirror))
    if mirror != "none":
        assert site.url(mirror) in site.refusal("rebuilt", **settings)
        site.run("rebuilt", **settings, mirror="none")
    site.run("rebuilt", **settings)


@pytest.mark.parametrize("rebuild", [restore, recover])
@pytest.mark.parametrize("option", ["--copy", "--snapshots=none"])
def test_a_copy_or_a_cluster_without_backups_needs_no_mirror(site, rebuild, option):
    site.run(**site.only("snapshots", "mirror", "backup_key_file"))
    (command,) = (line for line in rebuild(site, "rebuilt", option).splitlines() if "raftkv serve" in line)
    assert command.endswith("/rebuilt …")
    for _ in range(2):
        site.run("rebuilt", snapshots=site.url("new"), **site.only("backup_key_file"))


@pytest.mark.parametrize(("source", "needs_store"), [("store", True), ("download", False)])
def test_a_local_cluster_needs_a_store_unless_it_comes_from_a_download(site, source, needs_store):
    site.run(**site.only("snapshots", "mirror"))
    with site.node(**site.only("snapshots", "mirror")) as node:
        raftkv("backup", "create", "download", f"--endpoints={node.url}")
    restore = partial(raftkv, "backup", "restore", f"--from={source}", "--no-strict")
    advised = re.findall("raftkv up --data-dir local(.*)", restore("--data-dir=local", "--nodes=1"))
    choices = [f" --snapshots {site.url('store')} -- --mirror URL", " --snapshots none"]
    assert advised == (choices if needs_store else [""])
    assert read_salvaged(site.root / "local/n1").recovered.source.has_backups == needs_store
    restore("--data-dir=production", "--only=n1", MEMBER)
    assert "set --snapshots none" in site.refusal("production")


@pytest.mark.parametrize(("option", "is_kept"), [("--nodes=3", True), ("--snapshots=none", False)])
def test_a_restore_ends_the_saved_store_of_a_local_cluster_only_by_name(site, option, is_kept):
    site.run(**site.only("snapshots"))
    (data_dir := site.root / "local").mkdir()
    save_backups(data_dir, BackupSettings.of(site.url("store"), None))
    raftkv("backup", "restore", "--from=store", "--data-dir=local", option)
    assert have_backups_ended(data_dir) != is_kept


def test_the_settings_of_a_promoted_mirror_are_accepted(site):
    settings = site.only("snapshots", "mirror")
    site.run(**settings)
    promoted = with_mirror_promoted(tomlkit.dumps(settings))
    assert with_mirror_promoted(promoted) == promoted
    raftkv("cluster", "recover", "--unsafe", "--from=node", "--data-dir=rebuilt", MEMBER)
    site.run("rebuilt", **tomllib.loads(promoted))
