"""The part of a release's surface that is in its files: the chart, the image, Compose, and the alerts.

Other objects refer to these by name, port, label and path, and a GitOps tool sees every field. So everything
counts, except for versions, generated secrets, and the scripts that containers run.
"""

from __future__ import annotations

import json
import re
import tomllib
from pathlib import Path
from typing import Any

import helm_python
import yaml

CEPH = {"url": "rados://pool/kv", "ceph": {"existingSecret": "ceph", "monitors": ["10.0.0.1"]}}
ON = {"enabled": True}
VALUES: dict[str, dict[str, Any]] = {
    "default": {},
    "secure": {"auth": ON, "tls": ON, "peerTls": ON},
    "own secrets": {
        "clusterSecret": {"existingSecret": "cluster"},
        **{name: {**ON, "existingSecret": name.lower()} for name in ("auth", "tls", "peerTls")},
    },
    "monitoring": {"monitoring": {"serviceMonitor": ON, "prometheusRule": ON, "dashboards": ON}},
    "ingress": {"auth": ON, "ingress": {**ON, "hosts": ["kv.example"]}},
    "gateway": {"auth": ON, "gateway": {**ON, "parentRefs": [{"name": "public"}]}},
    "backups": {"snapshots": {**CEPH, "encryption": {"existingSecret": "key"}}, "drill": ON},
    "restore": {"snapshots": CEPH, "restore": {**ON, "from": "rados://pool/old", "newClusterId": "ab" * 16}},
}
UNSEEN = {"command", "args", "entrypoint", "build", "groups", "helm.sh/chart", "app.kubernetes.io/version"}
# Kubernetes refuses any change of these in an upgrade, or an addition would select fewer pods.
WHOLE = {"selector", "podSelector", "volumeClaimTemplates"}


def collect(root: Path) -> dict[str, Any]:
    chart, monitoring = root / "helm/raftkv", root / "cluster/monitoring"
    return {
        "chart defaults": _describe(_read(chart / "values.yaml")),
        "rendered": {name: _render(chart, values) for name, values in VALUES.items()},
        "compose": _describe({"services": _read(root / "docker-compose.cluster.yml")["services"]}),
        "image": _image((root / "cluster/Dockerfile").read_text()),
        "alerts": {
            rule.get("alert") or rule["record"]: rule.get("labels", {})
            for group in _read(monitoring / "alerts.yml")["groups"]
            for rule in group["rules"]
        },
        "dashboard": {"uid": json.loads((monitoring / "dashboard.json").read_text())["uid"]},
    }


def _read(path: Path) -> Any:
    return yaml.safe_load(path.read_text())


def _image(dockerfile: str) -> dict[str, list[str]]:
    last_stage = dockerfile.rpartition("\nFROM ")[2]
    instructions = re.findall(r"(?m)^(USER|WORKDIR|VOLUME|EXPOSE|CMD) (.*)", last_stage)
    variables = re.findall(r"RAFTKV_\w+=\S+", last_stage)
    return {"ENV": variables, **{name: arguments.split() for name, arguments in instructions}}


def _render(chart: Path, values: dict[str, Any]) -> dict[str, Any]:
    """Returns the objects by kind and name."""
    files = helm_python.Chart.load(chart).render(values, name="kv", namespace="prod")
    texts = (text for path, text in sorted(files.items()) if path.endswith(".yaml"))
    manifests = (manifest for text in texts for manifest in yaml.safe_load_all(text) if manifest)
    return {f"{each['kind']} {each['metadata']['name']}": _describe(each) for each in manifests}


def _describe(value: Any, key: str = "") -> Any:
    if key in WHOLE:
        return json.dumps(value, sort_keys=True)
    if key in ("data", "stringData"):
        return {name: tomllib.loads(text) if name.endswith(".toml") else None for name, text in value.items()}
    if key == "image" and isinstance(value, str):
        return value.rpartition(":")[0]
    if isinstance(value, dict):
        seen = (name for name in value if name not in UNSEEN and "checksum" not in name)
        return {name: _describe(value[name], name) for name in seen}
    if isinstance(value, list) and value and all(isinstance(item, dict) for item in value):
        return {_name_of(item) or str(number): _describe(item) for number, item in enumerate(value)}
    return value


def _name_of(item: dict[str, Any]) -> str:
    """Returns what identifies an element of a list, so that another one may be inserted before it."""
    if item.keys() in ({"secret"}, {"configMap"}):  # a source of a projected volume
        (item,) = item.values()
    return next((str(item[key]) for key in ("mountPath", "name", "port", "path") if key in item), "")
