"""On real pods, a release stays protected although its operator omits values and reads no warning."""

import json
import re

import pytest

from scripts.image_build.__main__ import VERSION
from tests.campaigns.pod_operator import images, on_pods
from tests.campaigns.runbook_operator import Operator
from tests.kubernetes.images import add_source
from tests.releases.history import LATEST, checkout

__all__ = ["images", "on_pods"]

pytestmark = [
    pytest.mark.soak,
    pytest.mark.needs("namespaces", "kubernetes", "kubelet", "containerd", "helm", "uv", "git history"),
]

NODES = "-l app.kubernetes.io/component=node"
INSTALL, UPGRADE = "helm install kv ./helm/raftkv", "helm upgrade kv ./helm/raftkv"
WAIT = "--wait --timeout=10m"


def test_a_plain_install_keeps_its_tokens_and_backups_until_they_are_ended_by_name(on_pods):
    def scenario(operator):
        notes = operator.run(f"{INSTALL} {WAIT}")
        token, request = re.search(r"(TOKEN=.*)\n *curl (.*)", notes).groups()
        operator.run(token)
        operator.run(f"curl -sf --noproxy '*' {request.replace('localhost', operator.address())}")
        operator.expect(anonymous="401")
        argo = "helm template kv ./helm/raftkv --api-versions argoproj.io/v1alpha1/Application"
        assert "auth.enabled=false" in operator.fails(argo)

        store = operator.store_values()
        operator.run(f"{UPGRADE} {store} {WAIT}")
        operator.until(f"{operator.raftkv} backup verify latest --from file:///store")

        operator.uninstall()
        operator.run(INSTALL)
        operator.until("kubectl logs kv-raftkv-0 | grep -e '--snapshots none'")
        operator.uninstall()
        operator.run(f"{INSTALL} {store} {WAIT}")
        operator.expect(anonymous="401")

        operator.run(f"{UPGRADE} --reuse-values --set replicas=2 {WAIT}")
        assert len(json.loads(operator.run(f"{operator.raftkv} member list -o json"))["members"]) == 2
        operator.run(f"{operator.raftkv} backup create")

        operator.uninstall()
        operator.run(f"kubectl delete pvc {NODES}")
        operator.run(f"{INSTALL} {store} --set replicas=2")
        operator.until("kubectl logs kv-raftkv-0 | grep 'has a backup of cluster'")
        operator.until(
            "kubectl get pod kv-raftkv-0 -o 'jsonpath={..containerStatuses[0].started}' | grep true"
        )
        operator.fails(f"{operator.raftkv} probe readyz")
        operator.run(f"{UPGRADE} --reuse-values --set config.auto_restore=true")
        operator.run(f"kubectl delete pod {NODES}")
        operator.expect(anonymous="401")

        assert "omits snapshots.url" in operator.fails(f"{UPGRADE} --set replicas=2")
        operator.run(f"{UPGRADE} --set replicas=2,snapshots.url= {WAIT}")
        operator.expect(anonymous="401")

    on_pods(scenario, "helm", operator=PlainOperator)


def test_an_upgrade_asks_about_an_open_release_but_not_about_a_protected_one(on_pods, images, tmp_path):
    install_old = f"helm install kv {checkout(LATEST).root}/helm/raftkv {WAIT}"

    def scenario(operator):
        operator.run(install_old)
        operator.run(f"{operator.raftkv} kv put hello world --timeout 1m")
        for flag in ("", "--reuse-values", "--reset-then-reuse-values"):
            assert "auth.enabled=false" in operator.fails(f"{UPGRADE} {flag}")
        operator.expect(anonymous="200", version=LATEST.version)
        operator.run(f"{UPGRADE} --set auth.enabled=false {WAIT}")
        operator.expect(anonymous="200")

        operator.uninstall()
        operator.run(f"kubectl delete pvc {NODES}")
        values = f"{operator.store_values()} --set auth.enabled=true,tls.enabled=true,peerTls.enabled=true"
        operator.run(f"{install_old} {values}")
        operator.run(f"{operator.raftkv} kv put hello world --timeout 1m")
        operator.run(f"{UPGRADE} {values} {WAIT}")
        operator.expect(anonymous="401", scheme="https")

    old, _ = add_source(images[0].with_name("dependencies"), tmp_path, checkout(LATEST).root, LATEST.version)
    on_pods(scenario, "helm", operator=PlainOperator, more_images=[old])


class PlainOperator(Operator):
    """Begins with an empty namespace."""

    def __init__(self, kubernetes, shell, *_):
        super().__init__(shell, "On Kubernetes", "kubectl exec kv-raftkv-0 -- raftkv", without_token="")
        self.kubernetes = kubernetes

    def address(self):
        return self.run("kubectl get service kv-raftkv -o 'jsonpath={.spec.clusterIP}'").strip()

    def store_values(self):
        """Returns Helm's arguments for a backup store that outlives the release and its volumes."""
        values = {
            "snapshots": {"url": "file:///store"},
            "extraVolumes": [
                {"name": "store", "hostPath": {"path": str(self.kubernetes.make_directory("store"))}}
            ],
            "extraVolumeMounts": [{"name": "store", "mountPath": "/store"}],
        }
        (self.kubernetes.directory.parent / "store.json").write_text(json.dumps(values))
        return "-f store.json"

    def uninstall(self):
        self.run("helm uninstall kv --wait")
        self.until(f'[ -z "$(kubectl get pod {NODES} -o name)" ]')

    def expect(self, *, anonymous, version=VERSION, scheme="http"):
        """Checks the data, each pod's release, and the status of a request without a token."""
        assert self.until(f"{self.raftkv} kv get hello").strip() == "world"
        running = self.run(f"kubectl get pod {NODES} -o 'jsonpath={{..containerStatuses[0].image}}'")
        assert {image.rpartition(":")[2] for image in running.split()} == {version}
        request = f"curl -sik --noproxy '*' {scheme}://{self.address()}:8400/v1/kv/hello"
        assert self.until(request).split()[1] == anonymous
