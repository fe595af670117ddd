"""Runs each disaster recovery procedure verbatim, on systemd hosts. `test_runbook_pods.py` does so on pods.

The clusters have TLS, tokens, encrypted backups and offloaded values. What a scenario loses is deleted. The
tests supply only the shell variables that the page asks its reader to set.
"""

import shutil

import pytest

from tests.campaigns.runbook_operator import DISKS, SITE, Operator
from tests.cluster.workstations import FOUNDERS, workstation
from tests.documentation.runbook import steps

pytestmark = pytest.mark.soak

NODE, MAJORITY = "Recover from the loss of one node", "Recover from quorum loss"


@pytest.mark.needs("namespaces", "systemd-nspawn", "curl")
def test_hosts(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    everyone = (*FOUNDERS, "kv4")
    with workstation(tmp_path, everyone) as admin:
        anonymous = "curl -si --cacert prod/ca.pem https://kv1.example.com:8400/v1/kv/app/00"
        operator = Operator(admin.shell, "With systemd", "raftkv", anonymous)

        def lose(*names):
            for name in names:
                admin.machines[name].cut_power()
            for name in names:
                shutil.rmtree(admin.machines[name].root / "var/lib/raftkv")

        def replace_disks(*names):
            for name in names:
                admin.machines[name].boot()

        admin.on("kv1", "cd /mnt/backup && install -d -o 840 0 1 2")
        hosts = " ".join(f"{name}.example.com" for name in FOUNDERS)
        operator.run(f"raftkv init --dir prod --snapshots file:///mnt/backup/0 {hosts}")
        operator.run("(umask 077; raftkv backup new-key > keys); export RAFTKV_BACKUP_KEY_FILE=$PWD/keys")
        operator.run(f"hosts=({' '.join(FOUNDERS)})")
        for name in FOUNDERS:
            shutil.copy(tmp_path / "keys", tmp_path / "prod" / name)
            offloading = ("values_in_store = true", 'value_bytes_max = "64KiB"')
            admin.append(f"prod/{name}/raftkv.toml", 'backup_key_file = "/etc/raftkv/keys"', *offloading)
        admin.install()
        operator.check()
        assert "has a quorum" in admin.run("prod/kv3/install.sh --recover", code=2)

        pids = admin.pids()
        (restore,) = (step.text for step in steps(DISKS, "With systemd"))
        assert "2001" in operator.fails(
            restore.replace("target=(", "target=(--to-time 2001-01-01T00:00:00Z ")
        )
        assert "is ready" in operator.fails(restore)
        assert admin.pids() == pids

        for number in (1, 2):
            operator.undo_a_deletion()
            operator.check()
            for scenario, names in ((NODE, ["kv2"]), (MAJORITY, FOUNDERS[:2]), (DISKS, FOUNDERS)):
                operator.note_cluster()
                lose(*names)
                replace_disks(*names)
                operator.follow(scenario)
                admin.wait_healthy(3)
                operator.check()

            mirror = f"file:///mnt/backup/{number}"
            for name in FOUNDERS:
                operator.run(f"sed -i '/^mirror = /d' prod/{name}/raftkv.toml")  # A failover has ended it.
                admin.append(f"prod/{name}/raftkv.toml", f'mirror = "{mirror}"')
            operator.run("raftkv init --dir prod --add --learner kv4.example.com")
            admin.install(everyone)
            operator.wait_mirrored(mirror)
            assert "last write on that disk" in operator.follow("Test a site failover")
            lose(*FOUNDERS)
            shutil.rmtree(tmp_path / f"hosts/backup/{number - 1}")
            operator.run(f"primary=file:///mnt/backup/{number - 1}")
            operator.follow(SITE)
            replace_disks(*FOUNDERS)
            operator.follow("Fail back")
            operator.check()
            operator.run("raftkv backup drill --nodes 1")
            operator.run("raftkv init --dir prod --renew")
            admin.install(everyone)
            operator.run("raftkv init --dir prod --rotate-secret")
            operator.run("raftkv init --dir prod --remove kv4 --yes")
            admin.on("kv4", "systemctl disable --now raftkv && rm -r /etc/raftkv /var/lib/raftkv")
