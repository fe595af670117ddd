"""Runs kubectl, which brings the operator's credentials and their plugins."""

from __future__ import annotations

import json
import shlex
import subprocess
import time
from contextlib import suppress
from typing import Any

from cluster.commands.exit_codes import EXIT_UNAVAILABLE, EXIT_USAGE
from cluster.kubernetes.plan import RecoveryError, Rejected

Object = dict[str, Any]

REQUEST_SECONDS_MAX = 120  # twice the API server's own timeout
POLL_SECONDS = 1.0


class Conflict(RecoveryError):
    """The object was created, changed or deleted since it was read."""


class Denied(RecoveryError):
    """Authorization or an admission policy, such as a LimitRange, does not allow the request."""


class OverQuota(Denied):
    """The object would exceed a ResourceQuota. The message has the amounts."""


class NotYet(RecoveryError):
    """Waiting may help."""


# kubectl reports the API server's reasons only as text. The first match counts.
_ERRORS = {
    "Error from server (AlreadyExists)": Conflict,
    "Error from server (Conflict)": Conflict,
    "Error from server (NotFound)": Conflict,
    "is forbidden: exceeded quota": OverQuota,
    "Error from server (Forbidden)": Denied,
    "denied the request": Denied,  # a webhook
    '" is invalid': Denied,  # a ValidatingAdmissionPolicy, or a default limit below the request
}


class Kubectl:
    """One namespace, and the passage of time there. The methods raise RecoveryError."""

    def __init__(self, context: str | None, namespace: str | None) -> None:
        self._options = [f"--context={context}"] if context else []
        # The operator may switch contexts in another terminal, so the current one is read only once. In a
        # pod, kubectl needs no context.
        config = json.loads(self._run("config", "view", "--output=json"))
        self.context: str = context or config.get("current-context", "")
        contexts = {each["name"]: each["context"] for each in config.get("contexts") or ()}
        if self.context:
            self._options = [f"--context={self.context}"]
            namespace = namespace or contexts.get(self.context, {}).get("namespace", "default")
        self._options += [f"--namespace={namespace}"] if namespace else []

    @property
    def command(self) -> str:
        """The beginning of a command that is suggested to the operator."""
        return shlex.join(["kubectl", *self._options])

    def get(self, *names: str) -> list[Object]:
        """Returns those that exist. Takes one kind, or any number of KIND/NAME."""
        found = json.loads(self._run("get", *names, "--ignore-not-found", "--output=json") or '{"items": []}')
        return list(found.get("items", [found]))

    def select(self, kinds: str, labels: dict[str, str]) -> list[Object]:
        return self.get(kinds, "--selector=" + ",".join(f"{name}={value}" for name, value in labels.items()))

    def save(self, manifest: Object) -> Object:
        """Replaces the version that the manifest names, or else creates the object."""
        verb = "replace" if "resourceVersion" in manifest["metadata"] else "create"
        return dict(json.loads(self._run(verb, "--filename=-", "--output=json", text=json.dumps(manifest))))

    def delete(self, manifest: Object) -> None:
        """Deletes this very pod or claim, and never a later one of the same name. Does not wait."""
        metadata = manifest["metadata"]
        path = f"/api/v1/namespaces/{metadata['namespace']}/{manifest['kind'].lower()}s/{metadata['name']}"
        options = {"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": metadata["uid"]}}
        with suppress(Conflict):
            self._run("delete", f"--raw={path}", "--filename=-", text=json.dumps(options))

    def retain(self, volume: str, *, dry_run: bool = False) -> None:
        """Keeps a PersistentVolume from being erased with its claim."""
        patch = json.dumps({"spec": {"persistentVolumeReclaimPolicy": "Retain"}})
        if self.get(f"persistentvolume/{volume}"):
            mode = "server" if dry_run else "none"
            self._run("patch", f"persistentvolume/{volume}", f"--patch={patch}", f"--dry-run={mode}")

    def run_agent(self, pod: str, call: str, seconds_max: float) -> str:
        command = ("python3", "-m", "cluster.kubernetes.agent")
        return self._run(
            "exec", "--stdin", pod, "--container=raftkv", "--", *command, text=call, seconds_max=seconds_max
        )

    def now_s(self) -> float:
        return time.monotonic()

    def pause(self) -> None:
        time.sleep(POLL_SECONDS)

    def _run(self, *arguments: str, text: str = "", seconds_max: float = REQUEST_SECONDS_MAX) -> str:
        command = ["kubectl", *self._options, *arguments]
        try:
            result = subprocess.run(
                command, input=text, capture_output=True, text=True, timeout=seconds_max, check=False
            )
        except OSError as error:
            raise RecoveryError(f"can't run kubectl: {error.strerror}. Install it in your PATH") from error
        except subprocess.TimeoutExpired as error:
            raise RecoveryError(f"`kubectl {arguments[0]}` did not finish in {seconds_max:g} s") from error
        if result.returncode == 0:
            return result.stdout
        message = result.stderr.partition("command terminated with exit code")[0].strip()
        # kubectl itself exits with 1, and passes on the agent's code.
        kind = {EXIT_UNAVAILABLE: NotYet, EXIT_USAGE: Rejected}.get(result.returncode)
        kind = kind or next((error for text, error in _ERRORS.items() if text in message), RecoveryError)
        raise kind(message or result.stderr.strip())
