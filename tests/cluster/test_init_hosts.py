"""Runs the production guide, and what can go wrong in it, on hosts with a real systemd."""

from __future__ import annotations

import re
import shlex
import subprocess
from pathlib import Path

import pytest

from cluster.certificate_authority import Authority
from tests.campaigns.network import HUB_ADDRESS
from tests.cluster.workstations import FOUNDERS, NAMES, SECTIONS, UNIT, workstation
from tests.documentation import hosts
from tests.documentation.examples import blocks
from tests.releases.history import LATEST, TODAY, checkout, release_of
from tests.support.ceph import running_ceph

pytestmark = pytest.mark.needs("namespaces", "systemd-nspawn", "curl")

(NEW_WHEEL,) = re.findall(r"raftkv-\S+\.whl", SECTIONS["Upgrade"])


@pytest.fixture(autouse=True)
def own_contexts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))


@pytest.mark.parametrize(
    "whole", [pytest.param(False, marks=pytest.mark.pre_release), pytest.param(True, marks=pytest.mark.soak)]
)
def test_the_guide_works_under_load(tmp_path: Path, whole: bool) -> None:
    """Only the `whole` run installs wheels, runs the first drill, upgrades and renews."""
    with workstation(tmp_path) as admin:
        admin.follow("Create the cluster", wheels=whole)
        admin.follow(*["Check the cluster"] * whole, "Connect an application", "Manage the systemd service")
        admin.run("raftkv put app/key 1 --token-file app-token")
        modes = admin.on("kv1", "stat -c %a:%U:%G /etc/raftkv/* /var/lib/raftkv")
        assert set(modes.split()) == {"640:root:raftkv", "700:raftkv:raftkv"}
        with admin.under_load():
            if whole:
                admin.follow("Upgrade")
                assert re.fullmatch(r"release-[\d.]+-\w+\n", admin.on("kv1", "ls /opt/raftkv"))
            pids, secret = admin.pids(), (tmp_path / "prod/secret").read_text()
            admin.follow(*["Renew the certificates"] * whole, "Rotate the cluster secret")
            assert admin.pids() == pids
            assert (
                admin.on("kv3", "cat /etc/raftkv/secret") == (tmp_path / "prod/secret").read_text() != secret
            )
            admin.follow("Add a node")
            admin.wait_healthy(4)
            admin.follow("Decommission a node")
            admin.refuses("Recover from the loss of one node")
            admin.on("kv2", "systemctl stop raftkv")
            admin.recover("Recover from the loss of one node")
            admin.wait_healthy(3)
            admin.machines["kv3"].cut_power()
            admin.follow("Replace a failed node")
        admin.wait_healthy(3)
        admin.run("raftkv kv put hello moon && hosts=(kv2 kv4 kv5)")
        admin.run("raftkv backup create")
        admin.on("kv2", "systemctl stop raftkv")
        assert "is serving" in admin.run("prod/kv2/install.sh --force --set-aside --unless-ready", code=2)
        for name in ("kv4", "kv5"):
            admin.on(name, "systemctl stop raftkv")
        admin.run("prod/kv2/install.sh --force --set-aside")
        assert admin.show("kv2", "UnitFileState") == "disabled"
        admin.recover("Recover from the loss of all disks")
        assert admin.show("kv2", "UnitFileState") == "enabled"
        assert admin.get("hello").strip() == "moon"
        assert "is already restored" in admin.run("prod/kv2/install.sh --restore $id")
        admin.refuses("Recover from the loss of all disks")
        assert re.findall(r"^kv\d", admin.run("raftkv member list"), re.MULTILINE) == ["kv2", "kv4", "kv5"]
        assert admin.run("raftkv get app/key --token-file app-token").strip() == "1"


def test_a_lone_member_finishes_its_boot_logs_warnings_and_takes_new_certificates(tmp_path: Path) -> None:
    with workstation(tmp_path, ["kv1"]) as admin:
        admin.run("raftkv init --dir prod kv1.example.com 127.0.0.2 127.0.0.3")
        admin.run("sed -i 's/0.0.0.0/kv1.example.com/' prod/kv1/raftkv.toml")
        admin.wait_booted("kv1")
        admin.install(["kv1"])
        admin.run("raftkv init --dir prod --renew")
        assert "needed no restart" in admin.run("prod/kv1/install.sh")
        assert admin.show("kv1", "ActiveState") == "activating", (
            "outside a boot, a start waits for the quorum"
        )

        admin.machines["kv1"].cut_power()
        admin.machines["kv1"].boot()
        admin.wait_booted("kv1")
        assert "has not formed" in admin.show("kv1", "StatusText")
        admin.wait_on("kv1", "journalctl -u raftkv -p warning | grep peer_unreachable")
        assert "node_listens" not in admin.on("kv1", "journalctl -u raftkv -p warning")


@pytest.mark.soak
def test_the_sandbox_follows_the_settings_and_a_late_address_is_waited_for(tmp_path: Path) -> None:
    address = "192.0.2.1/32 dev lo"
    with workstation(tmp_path, ["kv1"]) as admin:
        admin.run("raftkv init --dir prod kv1.example.com")
        admin.on("kv1", f"install -d -o 840 '/srv/100% mirror' /srv/audit; ip address add {address}")
        admin.run("sed -i s,/var/lib/raftkv,/srv/data, prod/kv1/raftkv.toml")
        admin.append(
            "prod/kv1/raftkv.toml",
            'snapshots = "file:///mnt/backup"  # a "comment"',
            "mirror='file:///srv/100%25%20mirror'",
            'audit_file = "/srv/audit/log"',
            'ops_listen = "192.0.2.1:8402"',
        )
        admin.install(["kv1"])
        admin.run("raftkv put hello world --timeout 1m && raftkv backup create")
        admin.wait_on("kv1", "ls /srv/100*/objects/* /srv/audit/log /srv/data/identity.json")

        admin.on("kv1", f"ip address delete {address}")
        admin.machines["kv1"].cut_power()
        admin.machines["kv1"].boot()
        admin.wait_on("kv1", "journalctl -u raftkv -p err | grep 'listen there'")
        admin.on("kv1", f"ip address add {address}")
        assert admin.get("hello") == "world"

        # Waiting doesn't correct a setting, so the unit fails, where monitoring can see it.
        admin.append("hosts/kv1/etc/raftkv/raftkv.toml", "quota_byte = 1")
        admin.on("kv1", "! systemctl restart raftkv")
        assert (admin.show("kv1", "ActiveState"), admin.show("kv1", "ExecMainStatus")) == ("failed", "2")


@pytest.mark.soak
def test_what_would_fail_only_in_the_service_is_not_reported_as_a_success(tmp_path: Path) -> None:
    settings = "prod/kv1/raftkv.toml"
    with workstation(tmp_path, ["kv1"]) as admin:
        admin.run("raftkv init --dir prod kv1.example.com")
        with admin.edited(settings, '@BEFORE@audit_file = "/srv/missing/log"'):
            assert "cannot be written" in admin.run("prod/kv1/install.sh", code=1)
        admin.install(["kv1"])
        admin.run("raftkv put hello world --timeout 1m")
        admin.on("kv1", "install -d -o 840 /home/backup; install -o 840 -m 600 /etc/raftkv/secret /home/key")
        before = admin.state_of("kv1")
        for text, reason in (
            ('@BEFORE@audit_key_file = "/home/key"', "/home/key"),
            ('@BEFORE@snapshots = "file:///home/backup"', "/home/backup"),
            ('@BEFORE@snapshots = "file:///tmp"', "would erase /tmp"),
            ((tmp_path / settings).read_text().replace("/var/lib/", "/srv/"), "data is in /var/lib/raftkv"),
        ):
            with admin.edited(settings, text):
                assert reason in admin.run("prod/kv1/install.sh", code=2)
        assert admin.state_of("kv1") == before

        # The same setting is right once the administrator has opened the sandbox.
        admin.append(f"hosts/kv1{UNIT}.d/override.conf", "[Service]", "ProtectHome=no")
        admin.append(settings, 'snapshots = "file:///home/backup"')
        admin.install(["kv1"])
        admin.run("raftkv backup create")


@pytest.mark.soak
def test_a_remote_store_that_is_down_holds_up_only_a_new_member(tmp_path: Path) -> None:
    with workstation(tmp_path, ["kv1"]) as admin:
        admin.run("raftkv init --dir prod --snapshots s3://backup/prod kv1.example.com")
        admin.append(
            "prod/kv1/raftkv.service",
            "[Service]",
            "Environment=AWS_ENDPOINT_URL=http://127.0.0.1:1 AWS_EC2_METADATA_DISABLED=true",
            "Environment=AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=test",
        )
        installed = admin.run("prod/kv1/install.sh")
        assert "warning: kv1 can't use its store" in installed
        assert "only if its backup store is readable and empty" in installed
        admin.wait_on("kv1", "systemctl status raftkv | grep 'access to s3://backup/prod'")
        admin.run("sed -i s,s3://backup/prod,none, prod/kv1/raftkv.toml")
        admin.install(["kv1"])
        admin.run("raftkv put hello world --timeout 1m")

        admin.run("""sed -i 's,^snapshots = .*,snapshots = "s3://backup/prod",' prod/kv1/raftkv.toml""")
        assert "warning: kv1 can't use its store" in admin.run("prod/kv1/install.sh")
        admin.run("raftkv put hello again --timeout 1m")


@pytest.mark.soak
def test_a_store_that_is_down_does_not_keep_a_member_down(tmp_path: Path) -> None:
    with workstation(tmp_path, ["kv1", "kv2"]) as admin:
        admin.on("kv1", "install -d -o 840 /mnt/backup/kv")
        admin.run("raftkv init --dir prod --snapshots file:///mnt/backup/kv kv1.example.com kv2.example.com")
        admin.install(["kv1", "kv2"])
        admin.run("raftkv put hello world --timeout 1m")
        admin.on("kv2", "chmod 0 /mnt/backup/kv")
        assert "wait until the store is back" in admin.run("prod/kv2/install.sh --force", code=2)
        admin.on("kv2", "systemctl stop raftkv")
        assert "only down, add --force" in admin.run("prod/kv2/install.sh", code=2)
        restore = f"prod/kv2/install.sh --restore {'ab' * 16} --cluster '' --force"
        assert "warning: kv2 can't use its store" in admin.run(f"! {restore}")
        admin.run("prod/kv2/install.sh --force && raftkv put hello again --timeout 1m")
        admin.append("prod/kv2/raftkv.toml", "no_such_setting = 1")
        assert "Correct kv2's folder" in admin.run("prod/kv2/install.sh --force", code=2)


@pytest.mark.soak
def test_a_store_that_appears_after_the_start_is_writable(tmp_path: Path) -> None:
    with workstation(tmp_path, ["kv1"]) as admin:
        admin.run("raftkv init --dir prod --snapshots file:///srv/share/kv kv1.example.com")
        admin.on("kv1", "install -d -o 840 /srv/share/kv")
        admin.install(["kv1"])
        admin.run("raftkv put hello world --timeout 1m && raftkv backup create")
        for appear in ("mv /mnt/backup/kv /srv/share", "mount --bind /mnt/backup /srv/share"):
            admin.on("kv1", "systemctl stop raftkv && mv /srv/share/kv /mnt/backup && systemctl start raftkv")
            admin.on("kv1", appear)
            admin.run("raftkv put hello again && raftkv backup create")


@pytest.mark.soak
@pytest.mark.needs("ceph")
def test_the_guides_lead_to_a_tested_ceph_backup(tmp_path: Path) -> None:
    with workstation(tmp_path, FOUNDERS) as admin, running_ceph(HUB_ADDRESS) as ceph:
        (tmp_path / "ceph.conf").write_text(ceph.admin("config", "generate-minimal-conf"))
        admin.run(f"cp {ceph.keyring} ceph.client.raftkv.keyring")
        admin.follow(
            "Create the cluster with Ceph", "Check the cluster", "Connect an application", wheels=False
        )
        (settings,) = blocks(SECTIONS["Change a setting"])
        admin.append("prod/kv1/raftkv.toml", settings.text)
        admin.install(["kv1"])
        assert admin.get("app/color") == "blue"


@pytest.mark.soak
@pytest.mark.needs("ceph", "radosgw")
def test_ceph_and_s3_work_under_the_unit(tmp_path: Path) -> None:
    """The restore reads S3, whose credentials only the service's environment has."""
    with workstation(tmp_path, [hosts.HUB]) as admin, running_ceph() as ceph, ceph.s3_gateway() as aws:
        create_bucket = "import boto3; boto3.client('s3').create_bucket(Bucket='backup')"
        subprocess.run(TODAY.python("-c", create_bucket), env=aws, check=True)
        admin.run("raftkv init --dir prod --snapshots s3://backup/prod hub.example.com")
        admin.run(f"cp {ceph.conf} {ceph.keyring} {aws['AWS_CA_BUNDLE']} prod/hub")
        variables = aws | {"AWS_CA_BUNDLE": "/etc/raftkv/gateway-ca.pem"}
        admin.append("prod/hub/aws.conf", *(f"{name}={value}" for name, value in variables.items()))
        admin.append("prod/hub/raftkv.service", "[Service]", "EnvironmentFile=/etc/raftkv/aws.conf")
        mirror = "rados://raftkv/prod?conf=/etc/raftkv/client.conf&keyring=/etc/raftkv/client.keyring"
        admin.append("prod/hub/raftkv.toml", f'mirror = "{mirror}"')
        admin.install(["hub"])
        admin.run("raftkv put hello world --timeout 1m && raftkv backup create")
        admin.wait_on("hub", f"raftkv backup verify --from '{mirror}'")
        admin.on("hub", "systemctl stop raftkv && find /var/lib/raftkv -mindepth 1 -delete")
        admin.run("prod/hub/install.sh --restore $(openssl rand -hex 16)")
        assert admin.get("hello") == "world"


@pytest.mark.soak
def test_after_a_power_cut_two_of_three_hosts_serve_and_are_maintained(tmp_path: Path) -> None:
    with workstation(tmp_path) as admin:
        admin.follow("Create the cluster", wheels=False)
        for name in FOUNDERS:
            admin.machines[name].cut_power()
        survivors = FOUNDERS[:2]
        for name in survivors:
            admin.machines[name].boot()
            admin.wait_booted(name)
        assert admin.get("hello") == "world"
        admin.run("raftkv init --dir prod --renew")
        admin.install(survivors)
        assert "kv3 does not respond" in admin.run("raftkv init --dir prod --rotate-secret", code=1)

        admin.run("raftkv backup create && id=$(openssl rand -hex 16)")
        for name in survivors:
            admin.on(name, "systemctl stop raftkv && find /var/lib/raftkv -mindepth 1 -delete")
        for name in survivors:
            admin.run(f"prod/{name}/install.sh --restore $id")
        assert admin.get("hello") == "world"
        admin.follow("Replace a failed node")
        admin.wait_healthy(3)


@pytest.mark.soak
def test_a_refused_install_leaves_the_host_as_it_was(tmp_path: Path) -> None:
    with workstation(tmp_path, FOUNDERS) as admin:
        admin.follow("Create the cluster", wheels=False)
        before = admin.state_of("kv1")
        for file, text, reason in (
            ("raftkv.toml", "@BEFORE@quota_byte = 1\n", "/etc/raftkv/raftkv.toml: there is no setting"),
            ("node.key", (tmp_path / "prod/kv2/node.key").read_text(), "node.key"),
            ("secret", "a secret that no other member has\n", "would cut kv1 off"),
        ):
            with admin.edited(f"prod/kv1/{file}", text):
                assert reason in admin.run("prod/kv1/install.sh", code=2)
        admin.on("kv3", "systemctl stop raftkv")
        assert "Not ready: kv3" in admin.run("prod/kv1/install.sh", code=2)
        assert "would lose its quorum" in admin.run("raftkv init --dir prod --remove kv1 --yes", code=2)
        assert admin.state_of("kv1") == before
        assert (tmp_path / "prod/kv1").is_dir()


@pytest.mark.soak
def test_mistakes_and_interruptions_are_survived(tmp_path: Path) -> None:
    with workstation(tmp_path) as admin:
        admin.follow("Create the cluster", wheels=False)
        with admin.under_load():
            # The check can't see a mistake in the unit, so the node fails and gets its old files back.
            unit = (tmp_path / "prod/kv1/raftkv.service").read_text()
            with admin.edited("prod/kv1/raftkv.service", unit.replace("raftkv serve", "raftkv serv")):
                assert "was restarted with the previous ones" in admin.run("prod/kv1/install.sh", code=1)
            assert admin.on("kv1", "cat /etc/systemd/system/raftkv.service") == unit

            # Installs that start together take turns.
            output = admin.run("prod/kv1/install.sh & prod/kv2/install.sh && wait $!")
            assert "waiting for another install.sh" in output

            # A rotation is interrupted after the first host of each round.
            for _ in range(2):
                assert "Install these" in admin.run("raftkv init --dir prod --rotate-secret --no-install")
                admin.install(["kv1"])
                secret = (tmp_path / "prod/secret").read_text().split()[0]
                assert "kv1" not in admin.run("raftkv init --dir prod --rotate-secret --no-install")
                admin.install(["kv2"])
                assert "kv2" not in admin.run("raftkv init --dir prod --rotate-secret --no-install")
                if len((tmp_path / "prod/secret").read_text().split()) == 2:
                    admin.install(["kv3"])
            admin.follow("Rotate the cluster secret")
            assert admin.on("kv3", "cat /etc/raftkv/secret").split() == [secret]

            # A lost disk is installed as it is. The advice works, and so does repeating it.
            admin.on("kv2", "systemctl stop raftkv; rm -r /var/lib/raftkv")
            assert "raftkv init --replace kv2" in admin.run("prod/kv2/install.sh", code=1)
            admin.run("raftkv init --dir prod --add kv2.example.com")
            admin.run("raftkv init --dir prod --replace kv2 --yes")
            admin.install(["kv2"])
            assert "its node runs" in admin.run("raftkv init --dir prod --replace kv2 --yes")
            admin.wait_healthy(3)

            # A replacement is interrupted after the removal. The new host keeps the member's name.
            admin.run("raftkv member remove kv3 --yes")
            assert "is not a member" in admin.run("prod/kv3/install.sh", code=2)
            for _ in range(2):
                admin.run("raftkv init --dir prod --replace kv3 kv3=kv5.example.com --yes")
            admin.install(["kv3"])
            admin.wait_healthy(3)

            # A learner that has never started doesn't hold up a restart.
            admin.run("raftkv init --dir prod --add kv4.example.com")
            admin.install(["kv1"])
            for _ in range(2):
                admin.run("raftkv init --dir prod --remove kv4 --yes")
            admin.wait_healthy(3)


@pytest.mark.soak
def test_expired_certificates_can_be_renewed(tmp_path: Path) -> None:
    with workstation(tmp_path, FOUNDERS) as admin:
        admin.follow("Create the cluster", wheels=False)
        authority = Authority.read(tmp_path / "prod/ca.pem", tmp_path / "prod/ca.key")
        for name in FOUNDERS:
            authority.node(name, [f"{name}.example.com"], days=-1).write(tmp_path, name)
            for kind in ("pem", "key"):
                admin.run(f"cp {name}.{kind} hosts/{name}/etc/raftkv/node.{kind}")
            admin.on(name, "systemctl --no-block restart raftkv")  # a running node would not load them
        for name in FOUNDERS:
            admin.wait_on(name, "[ $(journalctl -u raftkv | grep -c node_listens) = 2 ]")
        assert "expired" in admin.run("raftkv get hello --timeout 5", code=5)
        admin.follow("Renew the certificates")
        admin.wait_healthy(3)


@pytest.mark.soak
@pytest.mark.needs("git history")
@pytest.mark.parametrize("version", ["0.2.0", "0.3.0"])
def test_an_upgrade_corrects_the_service_and_keeps_the_administrators_changes(
    tmp_path: Path, version: str
) -> None:
    old = checkout(release_of(version))
    with workstation(tmp_path, FOUNDERS, old) as admin:
        addresses = [f"{name}.example.com" for name in FOUNDERS]
        admin.run(shlex.join(old.python("-m", "raftkv", "init", "--dir", "prod", *addresses)))
        admin.install()
        admin.on("kv3", f"mkdir {UNIT}.d")
        for file in ("prod/kv1/raftkv.service", f"hosts/kv2{UNIT}", f"hosts/kv3{UNIT}.d/override.conf"):
            admin.append(file, "[Service]", "RestartSec=3")
        admin.run("raftkv put hello world --timeout 1m")
        admin.follow("Upgrade all nodes together")
        assert admin.get("hello").split() == ["world"]
        with admin.under_load():
            admin.follow("Renew the certificates", "Rotate the cluster secret")
        admin.wait_healthy(3)
        assert version not in admin.run("raftkv status -o json")
        token = (tmp_path / "prod/admin-token").read_text().strip()
        for name in FOUNDERS:
            assert token not in admin.on(name, "cat /etc/raftkv*/*")
            assert admin.show(name, "RestartUSec") == "3s"
            assert admin.show(name, "RuntimeDirectory") == "raftkv-start"
            admin.machines[name].cut_power()
        admin.machines["kv2"].boot()
        admin.wait_booted("kv2")
        assert list(tmp_path.glob("prod/*/bootstrap-token")) == []


@pytest.mark.soak
@pytest.mark.needs("git history")
def test_the_latest_release_is_upgraded_under_load_and_rolled_back(tmp_path: Path) -> None:
    old, wheel = checkout(LATEST), f"raftkv-{LATEST.version}-py3-none-any.whl"
    hosts.write_wheel(tmp_path / wheel, old)
    with workstation(tmp_path, FOUNDERS, old) as admin:
        addresses = [f"{name}.example.com" for name in FOUNDERS]
        admin.run(shlex.join(old.python("-m", "raftkv", "init", "--dir", "prod", *addresses)))
        admin.install()
        with admin.under_load():
            admin.run(f"raftkv init --dir prod --upgrade {NEW_WHEEL}")
            admin.install(FOUNDERS[:2])
            admin.run(f"raftkv init --dir prod --upgrade {wheel}")
            admin.install()
            admin.follow("Upgrade")
        admin.wait_healthy(3)


@pytest.mark.soak
@pytest.mark.needs("git history")
def test_a_rolling_upgrade_that_skips_a_release_stops_at_the_first_host(tmp_path: Path) -> None:
    old = checkout(release_of("0.10.0"))
    with workstation(tmp_path, FOUNDERS, old) as admin:
        addresses = [f"{name}.example.com" for name in FOUNDERS]
        admin.run(shlex.join(old.python("-m", "raftkv", "init", "--dir", "prod", *addresses)))
        admin.install()
        admin.run("raftkv put hello world --timeout 1m")

        admin.run(f"raftkv init --dir prod --upgrade {NEW_WHEEL}")
        admin.run("sed -i s/^start_seconds=600/start_seconds=30/ prod/kv1/on-host.sh")
        assert "is not ready yet" in admin.run("prod/kv1/install.sh", code=1)
        assert "run 0.11.0 on every member" in admin.on("kv1", "journalctl --unit raftkv")
        for name in FOUNDERS[1:]:
            assert "would break the quorum" in admin.run(f"prod/{name}/install.sh", code=2)
        admin.run("raftkv kv append hello s --timeout 1m")

        admin.follow("Upgrade all nodes together")
        admin.wait_healthy(3)
        assert admin.get("hello").split() == ["worlds"]


@pytest.mark.soak
def test_a_cluster_of_two_restarts_without_force(tmp_path: Path) -> None:
    with workstation(tmp_path, NAMES[:2]) as admin:
        admin.run("raftkv init --dir prod kv1.example.com kv2.example.com")
        admin.install(NAMES[:2])
        admin.run("raftkv put hello world --timeout 1m")
        pid = admin.show("kv1", "MainPID")
        admin.append("prod/kv1/raftkv.toml", "list_items_max = 500")
        admin.install(["kv1"])
        assert admin.show("kv1", "MainPID") != pid
        assert admin.run("raftkv get hello --timeout 1m").strip() == "world"


@pytest.mark.soak
def test_a_restore_takes_credentials_from_the_callers_environment(tmp_path: Path) -> None:
    with workstation(tmp_path, ["kv1"]) as admin:
        admin.run("raftkv init --dir prod kv1.example.com && cp -r prod/kv1 hosts/kv1/var/folder")
        admin.append("hosts/kv1/var/folder/raftkv.toml", 'snapshots = "none"')
        admin.on("kv1", "openssl rand -hex 32 > /var/key && chown 840 /var/key && chmod 600 /var/key")
        admin.append(
            "prod/kv1/raftkv.toml", 'snapshots = "file:///mnt/backup"', 'backup_key_file = "/var/key"'
        )
        admin.install(["kv1"])
        admin.run("raftkv put hello world --timeout 1m && raftkv backup create")
        admin.on("kv1", "systemctl stop raftkv && find /var/lib/raftkv -mindepth 1 -delete")
        awkward = shlex.quote("it's $two\nlines")
        admin.on(
            "kv1",
            f"OTHER={awkward} RAFTKV_BACKUP_KEY_FILE=/var/key /var/folder/install.sh --local "
            f"--restore {'ab' * 16} --from file:///mnt/backup",
        )
        assert admin.get("hello") == "world"
        admin.on("kv1", "! grep -rs RAFTKV_BACKUP_KEY_FILE /etc/raftkv* /run/raftkv* /run/systemd/system")


@pytest.mark.soak
def test_an_environment_file_may_name_a_file_that_arrives_with_it(tmp_path: Path) -> None:
    with workstation(tmp_path, ["kv1"]) as admin:
        admin.run("raftkv init --dir prod --snapshots file:///mnt/backup kv1.example.com")
        admin.run("openssl rand -hex 32 > prod/kv1/backup.key")
        admin.append("prod/kv1/raftkv.env", "RAFTKV_BACKUP_KEY_FILE=/etc/raftkv/backup.key")
        admin.append("prod/kv1/raftkv.service", "[Service]", "EnvironmentFile=/etc/raftkv/raftkv.env")
        admin.install(["kv1"])
        admin.run("raftkv put hello world --timeout 1m && raftkv backup create")
        admin.on(
            "kv1", "raftkv backup verify --from file:///mnt/backup --backup-key-file /etc/raftkv/backup.key"
        )


@pytest.mark.soak
@pytest.mark.parametrize(
    ("setting", "warning"),
    [
        ('audit_file = "/var/tmp/audit"', "would erase /var/tmp"),
        ('snapshots = "file:///srv/down"', "/srv/down"),
    ],
)
def test_a_fault_that_the_host_has_already_is_only_a_warning(
    tmp_path: Path, setting: str, warning: str
) -> None:
    with workstation(tmp_path, ["kv1"]) as admin:
        admin.run("raftkv init --dir prod kv1.example.com")
        admin.install(["kv1"])
        admin.append("hosts/kv1/etc/raftkv/raftkv.toml", setting)
        admin.append("prod/kv1/raftkv.toml", setting, "list_items_max = 500")
        assert warning in admin.run("prod/kv1/install.sh")
        admin.run("raftkv put hello world --timeout 1m")


@pytest.mark.soak
def test_a_replaced_member_may_leave_its_old_directory_behind(tmp_path: Path) -> None:
    with workstation(tmp_path, FOUNDERS) as admin:
        admin.follow("Create the cluster", wheels=False)
        admin.on("kv2", "systemctl stop raftkv")
        admin.run("raftkv init --dir prod --replace kv2 --yes")
        admin.run("sed -i s,/var/lib/raftkv,/srv/new-disk, prod/kv2/raftkv.toml")
        admin.install(["kv2"])
        admin.wait_healthy(3)


@pytest.mark.soak
def test_a_former_store_is_writable_until_it_is_deleted(tmp_path: Path) -> None:
    """The cluster writes to its old store until a majority names the new one."""
    with workstation(tmp_path, ["kv1"]) as admin:
        admin.run("raftkv init --dir prod --snapshots file:///srv/old kv1.example.com")
        admin.on("kv1", "install -d -o 840 /srv/old")
        admin.install(["kv1"])
        admin.run("sed -i s,/srv/old,/mnt/backup, prod/kv1/raftkv.toml")
        for _ in range(2):
            admin.install(["kv1"])
            admin.on("kv1", f"nsenter --mount --target {admin.show('kv1', 'MainPID')} touch /srv/old/probe")
        admin.on("kv1", "rm -r /srv/old")
        admin.install(["kv1"])
        assert "/srv" not in admin.show("kv1", "ReadWritePaths")


@pytest.mark.soak
@pytest.mark.needs("git history")
def test_an_upgrade_keeps_writable_what_the_former_unit_opened(tmp_path: Path) -> None:
    """That is a store which the cluster is leaving, and a directory for which its line was copied."""
    old = checkout(release_of("0.3.0"))
    with workstation(tmp_path, ["kv1"], old) as admin:
        init = shlex.join(old.python("-m", "raftkv", "init"))
        admin.run(f"{init} --dir prod --snapshots file:///srv/old kv1.example.com")
        admin.on("kv1", "install -d -o 840 /srv/old /srv/50%")
        admin.install(["kv1"])
        admin.on("kv1", f"sed -i '/^ReadWritePaths=/ {{ p; s/old/50%%/; }}' {UNIT}")
        admin.run("sed -i s,/srv/old,/mnt/backup, prod/kv1/raftkv.toml")
        admin.run("raftkv init --dir prod --renew")
        for _ in range(2):
            admin.install(["kv1"])
            assert admin.show("kv1", "RuntimeDirectory") == "raftkv-start"
            node = admin.show("kv1", "MainPID")
            admin.on("kv1", f"nsenter --mount --target {node} touch /srv/old/probe /srv/50%/probe")
