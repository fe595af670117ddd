"""An operator who follows the disaster recovery runbook on real pods."""

import asyncio
import json
import os
import re
import secrets
import shlex
import shutil
import signal
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from cluster.local import find_base_port
from tests.campaigns.network import Network
from tests.campaigns.runbook_operator import SITE, STEP_S, Operator
from tests.chart.rendering import CHART, objects
from tests.documentation.examples import Shell, examples
from tests.documentation.runbook import steps
from tests.documentation.walk import section
from tests.kubernetes import SEARCH_PATH, machines
from tests.kubernetes.control_plane import ControlPlane
from tests.kubernetes.images import save_uncompiled_images
from tests.support.authorities import download_environment
from tests.support.local_cluster import LocalCluster

CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
VALUES = {
    **{feature: {"enabled": True} for feature in ("auth", "tls", "peerTls")},
    "snapshots": {"url": "file:///stores/primary", "encryption": {"existingSecret": "keys"}},
    "config": {"values_in_store": True, "value_bytes_max": "64KiB", "mirror": "file:///stores/mirror"},
    "extraObjects": [
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "stores"}, "spec": CLAIM}
    ],
    "extraVolumes": [{"name": "stores", "persistentVolumeClaim": {"claimName": "stores"}}],
    "extraVolumeMounts": [{"name": "stores", "mountPath": "/stores"}],
    "resources": {"requests": {"cpu": "100m"}},  # One machine runs two releases.
    "leaveSeconds": 0,
}
LABELS = {"app.kubernetes.io/name": "database", "app.kubernetes.io/instance": "kv"}
DATABASE = {
    "apiVersion": "apps/v1",
    "kind": "StatefulSet",
    "metadata": {"name": "database", "labels": LABELS},
    "spec": {
        "selector": {"matchLabels": LABELS},
        "template": {
            "metadata": {"labels": LABELS},
            "spec": {"containers": [{"name": "database", "image": machines.PAUSE_IMAGE}]},
        },
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": CLAIM}],
    },
}


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    signal.alarm(STEP_S)  # replaces the timeout of conftest.py
    with patch.dict(os.environ, download_environment(), clear=True):
        return save_uncompiled_images(tmp_path_factory.mktemp("images"))


@pytest.fixture
def on_pods(tmp_path_factory, images):
    directory = tmp_path_factory.mktemp("pods")  # The path of containerd's socket must be short.
    (directory / "helm").symlink_to(CHART.parent)
    path = f"{Path(sys.executable).parent}:{SEARCH_PATH}"

    async def run(scenario, method, owns_store=True, operator=PodOperator, more_images=()):
        signal.alarm(STEP_S)
        with LocalCluster(directory / "store", nodes=1, base_port=find_base_port(1)) as store:
            store.start_all()
            store.wait_ready()
            async with ControlPlane(directory / "control", store.api_urls()) as control:
                with (
                    machines.Machines(
                        directory / "m", control.admin, *images, *more_images, count=1
                    ) as kubernetes,
                    Shell(directory, {"PATH": path, "KUBECONFIG": str(control.admin)}) as shell,
                ):
                    await asyncio.to_thread(lambda: scenario(operator(kubernetes, shell, method, owns_store)))

    with Network([]) as network, network.entered():
        yield lambda *arguments, **options: asyncio.run(run(*arguments, **options))


class PodOperator(Operator):
    """Installs the chart by one `method`: "helm", "parent" or "manifests"."""

    def __init__(self, kubernetes, shell, method, owns_store):
        address = "$(kubectl get pod kv-raftkv-0 -o 'jsonpath={.status.podIP}')"
        anonymous = f"curl -sik --noproxy '*' https://{address}:8400/v1/kv/app/00"
        super().__init__(shell, "On Kubernetes", "kubectl exec kv-raftkv-0 -- raftkv", anonymous)
        self.kubernetes, self.method, self.directory = kubernetes, method, kubernetes.directory.parent
        self.run("kubectl create secret generic keys --from-literal=backup-keys=$(openssl rand -hex 32)")
        self.run("kubectl create rolebinding operator --clusterrole=edit --user=operator")
        config = json.loads(kubernetes.admin.read_text())
        config["users"][0]["user"]["as"] = "operator"
        (self.directory / "operator.json").write_text(json.dumps(config))

        values, created = dict(VALUES), []
        if not owns_store:
            created += values.pop("extraObjects")
        if method == "manifests":
            created += [each for each in objects(values, namespace="default") if each["kind"] == "Secret"]
            suffixes = {"clusterSecret": "", "auth": "-admin-token", "tls": "-tls", "peerTls": "-peer-tls"}
            for name, suffix in suffixes.items():
                values[name] = values.get(name, {}) | {"existingSecret": f"kv-raftkv{suffix}"}
        if method == "parent":
            parent, values = self.directory / "shop", {"raftkv": values}
            shutil.copytree(CHART, parent / "charts/raftkv")
            (parent / "Chart.yaml").write_text("{apiVersion: v2, name: shop, version: 1.0.0}")
            (parent / "templates").mkdir()
            (parent / "templates/database.yaml").write_text(json.dumps(DATABASE))
        for manifest in created:
            kubernetes.kubectl("create", "-f", "-", input=json.dumps(manifest))
        (self.directory / "values.json").write_text(json.dumps(values))
        self.deploy("kv", "-f values.json", {"replicas": 3})
        self.check()

    def deploy(self, release, source, changes):
        chart, prefix = ("./shop", "raftkv.") if self.method == "parent" else ("./helm/raftkv", "")
        options = f"{release} {chart} --set " + ",".join(
            f"{prefix}{name}={value}" for name, value in changes.items()
        )
        if self.method != "manifests":
            self.run(f"helm upgrade --install {options} {source} --wait --timeout=10m")
            return
        template = f"helm template {options} -f values.json"
        self.run(
            f"{template} --api-versions batch/v1/Job -s templates/membership.yaml | "
            "kubectl replace --force -f -"
        )
        self.run("kubectl wait job/kv-raftkv-membership --for=condition=complete --timeout=5m")
        self.run(f"{template} --no-hooks | kubectl apply -f - && kubectl rollout status sts/kv-raftkv")

    def command(self, options="", *, as_admin=False):
        block = steps("Recover the cluster", self.deployment)[0].text
        return (
            "KUBECONFIG=operator.json " * (not as_admin)
            + "sh -c "
            + shlex.quote(f"exec {block} --yes {options}")
        )

    def recover(self, expected, options="", *, as_admin=False):
        others = "sts/kv-raftkv pvc/stores pod/database-0 pvc/data-database-0"
        before = self.ids(others)
        output = self.run(self.command(options, as_admin=as_admin))
        print(output)
        assert expected in output
        assert self.ids(others) == before
        self.check()
        assert "Nothing to do" in self.run(self.command())
        self.until('[ -z "$(kubectl get pod -l app.kubernetes.io/component=recovery -o name)" ]')
        return output

    def lose_member(self):
        volume = self.volume("data-kv-raftkv-1")
        (volume / "node/identity.json").write_text("damaged")
        self.run("kubectl delete pod kv-raftkv-1")
        output = self.recover("would be lost:\n  none")
        assert (volume / "before-recovery-1/identity.json").read_text() == "damaged"
        self.run(re.search("kubectl .* exec kv-raftkv-1 .*", output)[0])
        assert not (volume / "before-recovery-1").exists()

    def lose_quorum(self):
        self.run("kubectl exec kv-raftkv-2 -- raftkv member transfer-leader --to kv-raftkv-2")
        volume = self.volume("data-kv-raftkv-0")
        self.run(
            f"""kubectl patch pv {volume.name} -p '{{"spec":{{"persistentVolumeReclaimPolicy":"Delete"}}}}'"""
        )
        self.break_volumes(0, 1)
        self.run("kubectl delete pvc/data-kv-raftkv-1 pod/kv-raftkv-1")
        if self.method == "parent":
            self.run("kubectl delete pod/kv-raftkv-2")  # The survivor has then never had a leader.
        self.recover("from the data of kv-raftkv-2", as_admin=True)
        assert (volume / "node/identity.json").exists()
        assert "Retain" in self.run(f"kubectl get pv {volume.name}")

    def lose_all_volumes(self):
        self.delete_all_volumes()
        self.until("kubectl logs kv-raftkv-0 | grep 'has a backup of cluster'")
        self.recover("Restore cluster")

    def delete_all_volumes(self):
        self.break_volumes(0, 1, 2)
        self.run("kubectl delete pvc/data-kv-raftkv-{0,1,2} pod/kv-raftkv-{0,1,2}")

    def roll_back_volumes(self):
        volumes = " ".join(str(self.volume(f"data-kv-raftkv-{ordinal}")) for ordinal in range(3))

        def on_stopped_volumes(command):
            self.run("kubectl scale sts/kv-raftkv --replicas=0")
            self.until('[ -z "$(kubectl get pod -l app.kubernetes.io/component=node -o name)" ]')
            self.run(f"for volume in {volumes}; do (cd $volume && {command}); done")
            self.run("kubectl scale sts/kv-raftkv --replicas=3 && kubectl rollout status sts/kv-raftkv")

        on_stopped_volumes("cp -a node snapshot")
        self.check()
        on_stopped_volumes("rm -r node && mv snapshot node")

    def limit_namespace(self):
        spec = {"limits": [{"type": "Container", "min": {"memory": "128Mi"}}]}
        limits = {"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "least"}, "spec": spec}
        self.kubernetes.kubectl("create", "-f", "-", input=json.dumps(limits))
        self.run("kubectl create quota most --hard=limits.memory=4Gi")

    def start_heartbeats(self):
        self.run("token=$(kubectl get secret kv-raftkv-admin-token -o 'jsonpath={.data.token}' | base64 -d)")
        self.run("address=$(kubectl get service kv-raftkv -o 'jsonpath={.spec.clusterIP}')")
        put = (
            "curl -sk --noproxy '*' -m 5 -X PUT -d x --oauth2-bearer $token https://$address:8400/v1/kv/beat"
        )
        self.run(f"while sleep 1; do {put}; done >/dev/null 2>&1 &")

    def restore_as_advised(self):
        self.until(f"{self.raftkv} kv get beat")
        advice = self.fails(self.command())
        self.recover("Restore cluster", re.search("To restore the backup.* add (.*)", advice)[1])

    def site_failure(self):
        uninstall = "helm uninstall kv --wait && kubectl delete pvc,secret -l app.kubernetes.io/instance=kv"
        self.undo_a_deletion()
        self.check()
        self.follow("Prepare for recovery")
        self.wait_mirrored("file:///stores/mirror")
        self.break_volumes(0, 1, 2)
        shutil.rmtree(self.volume("stores") / "primary")
        self.run(uninstall)
        (save,), (fail_over,) = (steps(each, self.deployment) for each in ("Prepare for recovery", SITE))
        self.fails(save.text)  # It must not overwrite the saved files.
        self.fails(f"bash -c {shlex.quote(fail_over.text)}")  # A new shell has no variables.
        self.run(fail_over.text)
        self.fails(fail_over.text)
        self.maintain()

        self.follow("Prepare for recovery")
        self.note_cluster()
        self.run("original=$lost store=$mirror clone_store=file:///stores/clone")
        for step in examples(section("docs/operate/kubernetes-maintenance.md", "Download a backup")):
            self.run(step.text)
        self.follow("Clone a cluster from a backup")
        key = 'RAFTKV_BACKUP_KEY="$(kubectl exec kv-raftkv-0 -- cat /etc/raftkv/backup-keys)"'
        self.run(f"{key} {sys.executable} -m raftkv backup drill --nodes 1 --from saved")
        self.run(uninstall)
        self.raftkv = self.raftkv.replace("kv-raftkv", "kv2-raftkv")
        self.without_token = self.without_token.replace("kv-raftkv", "kv2-raftkv")
        self.maintain("kv2")

    def maintain(self, release="kv"):
        """Upgrades, renews the certificates and scales. Like a new version, the label changes each object.
        The fourth volume is retained, and must not obstruct scaling after the next recovery."""
        certificate = f"kubectl exec {release}-raftkv-0 -- cat /etc/raftkv/tls/tls.crt"
        before, word = self.run(certificate), f"r{secrets.token_hex(4)}"
        changes = dict.fromkeys(("commonLabels.round", "tls.renewal", "peerTls.renewal"), word)
        for replicas in (3, 4, 3):
            self.deploy(release, "--reset-then-reuse-values", changes | {"replicas": replicas})
            self.wait_for_voters(replicas)
        self.run(f"kubectl wait pod/{release}-raftkv-3 --for=delete --timeout=5m")
        assert self.run(certificate) != before or self.method == "manifests"
        self.check()

    def status(self):
        text = self.run(f"{self.raftkv} status -o json")
        return {name: re.search(rf'"{name}": ?"?(\w+)', text)[1] for name in ("cluster_id", "revision")}

    def ids(self, names):
        columns = ":metadata.uid,:metadata.generation,:metadata.deletionTimestamp"
        return self.run(f"kubectl get {names} --ignore-not-found -o custom-columns={columns}")

    def wait_for_voters(self, count):
        self.until(f"[ $({self.raftkv} member list | grep -cw -e leader -e follower) = {count} ]")

    def break_volumes(self, *ordinals):
        """The kubelet restarts each container, but its volume stays unusable."""
        for ordinal in ordinals:
            self.kubernetes.task("kill", f"kv-raftkv-{ordinal}", "raftkv", "--all", "--signal", "SIGSTOP")
        for ordinal in ordinals:
            self.volume(f"data-kv-raftkv-{ordinal}").chmod(0o700)
            self.kubernetes.task("kill", f"kv-raftkv-{ordinal}", "raftkv", "--all", "--signal", "SIGKILL")

    def volume(self, claim):
        name = self.kubernetes.kubectl("get", "pvc", claim, "-o", "jsonpath={.spec.volumeName}")
        return self.kubernetes.directory / "volumes" / name
