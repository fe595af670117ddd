"""Runs each disaster recovery procedure verbatim, on systemd hosts and on real pods.

The clusters have TLS, tokens, encrypted backups and offloaded values. What a scenario loses is deleted. The
tests supply only the shell variables that the page asks its reader to set.
"""

import asyncio
import re
import secrets
import shutil
import signal
import sys
import time

import pytest

from cluster.local import LocalCluster, find_base_port
from tests.campaigns.network import Network
from tests.chart.rendering import CHART
from tests.cluster.test_init_hosts import FOUNDERS, workstation
from tests.documentation.examples import Shell, examples
from tests.documentation.runbook import steps
from tests.documentation.walk import section
from tests.kubernetes import SEARCH_PATH, machines
from tests.kubernetes.control_plane import ControlPlane

pytestmark = pytest.mark.soak

STEP_S = 900
DELETED, NODE, MAJORITY = (
    "Recover deleted keys",
    "Recover from the loss of one node",
    "Recover from quorum loss",
)
DISKS, SITE = "Recover from the loss of all disks", "Recover from a site failure"


class Operator:
    """Follows the runbook for a `deployment`. `raftkv` is the command that reaches the cluster."""

    def __init__(self, shell, deployment, raftkv, without_token):
        self.shell, self.deployment = shell, deployment
        self.raftkv, self.without_token = raftkv, without_token
        self.values = {}

    def run(self, command):
        signal.alarm(2 * STEP_S)  # replaces the timeout of conftest.py, which is for a whole test
        print(time.strftime("%T"), command[:200], flush=True)
        code, output, errors = self.shell.run(command, STEP_S)
        assert code == 0, f"{command}\n{output}{errors}"
        return output

    def fails(self, command):
        print(time.strftime("%T"), command[:200], flush=True)
        code, output, errors = self.shell.run(command, STEP_S)
        assert code != 0, f"{command}\n{output}{errors}"
        return output + errors

    def until(self, command):
        return self.run(f"until {command}; do sleep 1; done")

    def follow(self, scenario):
        return "".join(self.run(step.text) for step in steps(scenario, self.deployment))

    def check(self):
        """Checks health, data and authentication, and that a new offloaded value reaches the backup."""
        self.until(f"{self.raftkv} cluster health")
        if self.values:
            listed = self.run(f"{self.raftkv} kv list --prefix app/ --keys-only")
            assert re.findall(r"app/\d+", listed) == list(self.values)
            for key in {min(self.values), max(self.values)}:
                assert self.run(f"{self.raftkv} kv get {key}").strip() == self.values[key]
        assert self.run(self.without_token).split()[1] == "401"
        key, word = f"app/{len(self.values):02}", secrets.token_hex(4)
        self.run(f"{self.raftkv} kv put {key} \"$(printf '{word}%.0s' $(seq 9000))\" --timeout 1m")
        self.values[key] = word * 9000  # more than value_bytes_max
        self.until(f"{self.raftkv} backup changes {key}")

    def undo_a_deletion(self):
        self.run(f"{self.raftkv} kv del --prefix app/ --yes")
        self.until(f"{self.raftkv} backup changes {max(self.values)} --deletes")
        from_history, find, from_backup = steps(DELETED, self.deployment)
        self.run(f"revision={re.search('--to-revision ([0-9]+)', self.run(find.text))[1]}")
        self.run(from_history.text)
        self.run(f"{self.raftkv} kv get {max(self.values)}")
        self.run(f"{self.raftkv} kv del --prefix app/ --yes")
        self.run(from_backup.text)

    def note_cluster(self):
        status = self.run(f"{self.raftkv} status -o json")
        self.run("lost=" + re.search(r'"cluster_id": ?"(\w+)"', status)[1])

    def wait_mirrored(self, url):
        self.note_cluster()
        self.run(f"mirror={url}")
        self.until(f"{self.raftkv} backup changes {max(self.values)} --from $mirror --cluster $lost")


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
        assert "2001" in operator.fails(restore.replace("--strict", "--to-time 2001-01-01T00:00:00Z"))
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
            operator.run("raftkv init --dir prod --remove kv4")
            admin.on("kv4", "systemctl disable --now raftkv && rm -r /etc/raftkv /var/lib/raftkv")


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    file = tmp_path_factory.mktemp("images") / "images.tar"
    machines.save_images(file)
    return file


@pytest.mark.needs("namespaces")
@pytest.mark.parametrize("part", ["quorum_loss", "disk_loss", "site_failure"])
def test_pods(tmp_path, images, part):
    async def run():
        with LocalCluster(tmp_path / "store", nodes=1, base_port=find_base_port(1)) as store:
            store.start_all()
            store.wait_ready()
            async with ControlPlane(tmp_path / "control", store.api_urls()) as control:
                with (
                    machines.Machines(tmp_path / "machines", control.admin, images, count=1) as kubernetes,
                    Shell(tmp_path, {"PATH": SEARCH_PATH, "KUBECONFIG": str(control.admin)}) as shell,
                ):
                    await asyncio.to_thread(lambda: getattr(PodOperator(kubernetes, shell), part)())

    (tmp_path / "helm").symlink_to(CHART.parent)
    with Network([]) as network, network.entered():
        asyncio.run(run())


class PodOperator(Operator):
    """Installs a release, and maintains it after each procedure."""

    def __init__(self, kubernetes, shell):
        address = "$(kubectl get pod kv-raftkv-0 -o 'jsonpath={.status.podIP}')"
        anonymous = f"curl -sik --noproxy '*' https://{address}:8400/v1/kv/app/00"
        super().__init__(shell, "On Kubernetes", "kubectl exec kv-raftkv-0 -- raftkv", anonymous)
        self.kubernetes, self.stores = kubernetes, kubernetes.make_directory("stores")
        self.run("kubectl create secret generic keys --from-literal=backup-keys=$(openssl rand -hex 32)")
        values = {
            **{feature: {"enabled": True} for feature in ("auth", "tls", "peerTls")},
            "snapshots": {"url": "file:///stores/primary", "encryption": {"existingSecret": "keys"}},
            "config": {
                "values_in_store": True,
                "value_bytes_max": "64KiB",
                "mirror": "file:///stores/mirror",
            },
            "extraVolumes": [{"name": "stores", "hostPath": {"path": str(self.stores)}}],
            "extraVolumeMounts": [{"name": "stores", "mountPath": "/stores"}],
            "resources": {"requests": {"cpu": "100m"}},  # One machine runs two releases.
            "leaveSeconds": 0,
        }
        kubernetes.helm("install", "kv", CHART, "--wait", "--timeout=10m", values=values)
        self.check()
        self.follow("Prepare for recovery")

    def quorum_loss(self):
        _, name_pod, find_id, request, *add_others = (step.text for step in steps(MAJORITY, self.deployment))
        without_hooks = request.replace("helm upgrade", "helm upgrade --no-hooks")
        self.scale()  # The retained fourth volume must not obstruct scaling after the recovery.

        # A healthy cluster is not recovered, even if the operator ignores the errors and deletes every pod.
        self.run(f"survivor=2; {name_pod}; {find_id}")
        pod_ids = "kubectl get pod -l app.kubernetes.io/component=node -o 'jsonpath={.items[*].metadata.uid}'"
        before = self.run(pod_ids)
        assert "must not be recovered" in self.fails(request)
        self.fails("\n".join(add_others))
        assert self.run(pod_ids) == before
        everything = without_hooks.replace("delete pod $pod", "delete pod kv-raftkv-{0,1,2}")
        assert "the majority is not lost" in self.run(everything)
        self.check()

        # The rejected request does not run later, when its pod is stale and the others are down.
        self.disconnect(2)
        self.run(f"{self.raftkv} kv put later 1 --timeout 1m")
        self.until(f"{self.raftkv} backup changes later")
        self.disconnect(0, 1)
        self.reconnect(2)
        assert "is not repeated" in self.run("kubectl logs kv-raftkv-2 -c recover")
        assert "the backup has revision" in self.run(request)

        # Once pod 0 is recovered, changing the survivor creates no second cluster.
        self.disconnect(2)
        self.reconnect(0)
        assert "\nRECOVERED" in self.run(f"survivor=0; {name_pod}; {request}")
        self.reconnect(1)
        assert "already replaced" in self.run(f"survivor=1; {name_pod}; {without_hooks}")
        self.run(f"survivor=0; {name_pod}")
        self.run("\n".join(add_others))
        self.run(f"{self.raftkv} kv get later --timeout 1m")
        self.maintain()

    def disk_loss(self):
        self.undo_a_deletion()
        self.disconnect(1)
        self.follow(NODE)
        self.maintain()

        self.note_cluster()
        *drill, restore = (step.text for step in steps(DISKS, self.deployment))
        assert "999999" in self.run("\n".join(drill).replace("toRevision=0", "toRevision=999999"))
        self.fails(restore)
        self.check()
        self.disconnect(0, 1, 2)
        self.follow(DISKS)
        self.maintain()

    def site_failure(self):
        uninstall = "helm uninstall kv --wait && kubectl delete pvc,secret -l app.kubernetes.io/instance=kv"
        self.wait_mirrored("file:///stores/mirror")
        self.disconnect(0, 1, 2)
        shutil.rmtree(self.stores / "primary")
        self.run(uninstall)
        self.follow(SITE)
        self.maintain()

        self.follow("Prepare for recovery")
        self.note_cluster()
        self.run("original=$lost store=$mirror clone_store=file:///stores/clone")
        for step in examples(section("docs/kubernetes.md", "Back up and restore")):
            self.run(step.text)
        key = 'RAFTKV_BACKUP_KEY="$(kubectl exec kv-raftkv-0 -- cat /etc/raftkv/backup-keys)"'
        self.run(f"{key} {sys.executable} -m raftkv backup drill --nodes 1 --from saved")
        self.run(uninstall)
        self.raftkv = self.raftkv.replace("kv-raftkv", "kv2-raftkv")
        self.without_token = self.without_token.replace("kv-raftkv", "kv2-raftkv")
        self.maintain("kv2")

    def maintain(self, release="kv"):
        """Upgrades, renews the certificates and scales. Like a new version, the label changes each object."""
        self.wait_for_voters(3)
        certificate = f"kubectl exec {release}-raftkv-0 -- cat /etc/raftkv/tls/tls.crt"
        before, word = self.run(certificate), f"r{secrets.token_hex(4)}"
        self.upgrade(release, f"commonLabels.round={word},tls.renewal={word},peerTls.renewal={word}")
        self.scale(release)
        assert self.run(certificate) != before
        self.check()

    def scale(self, release="kv"):
        for replicas in (4, 3):
            self.upgrade(release, f"replicas={replicas}")
            self.wait_for_voters(replicas)
        self.run(f"kubectl wait pod/{release}-raftkv-3 --for=delete --timeout=5m")

    def upgrade(self, release, values):
        self.run(
            f"helm upgrade {release} {CHART} --reset-then-reuse-values --wait --timeout=10m --set {values}"
        )

    def wait_for_voters(self, count):
        self.until(f"[ $({self.raftkv} member list | grep -cw -e leader -e follower) = {count} ]")

    def disconnect(self, *ordinals):
        """The kubelet restarts each container, but its volume stays unusable."""
        for ordinal in ordinals:
            state = "jsonpath={.status.containerStatuses[?(@.name=='raftkv')].state}"
            self.until(f'kubectl get pod kv-raftkv-{ordinal} -o "{state}" | grep -q running')
            self.kubernetes.task("kill", f"kv-raftkv-{ordinal}", "raftkv", "--all", "--signal", "SIGSTOP")
        for ordinal in ordinals:
            self.volume(ordinal).chmod(0o700)
            self.kubernetes.task("kill", f"kv-raftkv-{ordinal}", "raftkv", "--all", "--signal", "SIGKILL")

    def reconnect(self, ordinal):
        pod = f"pod/kv-raftkv-{ordinal}"
        self.volume(ordinal).chmod(0o777)
        self.run(f"kubectl delete {pod}")
        self.until(f"kubectl wait {pod} --for=condition=Initialized")

    def volume(self, ordinal):
        claim = f"data-kv-raftkv-{ordinal}"
        name = self.kubernetes.kubectl("get", "pvc", claim, "-o", "jsonpath={.spec.volumeName}")
        return self.kubernetes.directory / "volumes" / name
