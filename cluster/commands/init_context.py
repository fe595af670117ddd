"""The administrator's access to a cluster of `raftkv init`: a client, and a context for other commands."""

from __future__ import annotations

from cluster.commands.context import store_context, stored_context
from cluster.deployment.directory import ClusterDirectory
from cluster.deployment.plan import Plan
from raftkv.client import SyncClient, tls_context


def connect(directory: ClusterDirectory, plan: Plan) -> SyncClient:
    endpoints = [member.client_url for member in plan.members]
    return SyncClient(endpoints, tls=tls_context(directory.ca_file), token=directory.token_file)


class AdminContext:
    """The entry of `raftkv context` for a cluster. It is named after the cluster's directory."""

    def __init__(self, directory: ClusterDirectory) -> None:
        self.name = directory.path.resolve().name
        self._files = {
            "RAFTKV_CA_FILE": str(directory.ca_file.resolve()),
            "RAFTKV_TOKEN_FILE": str(directory.token_file.resolve()),
        }

    def belongs_to_another_cluster(self) -> bool:
        """Whether a context has this name but other files. Endpoints don't count: hosts come and go."""
        stored = stored_context(self.name)
        return stored is not None and any(stored.get(name) != path for name, path in self._files.items())

    def save(self, plan: Plan) -> bool:
        """Stores the context with the plan's endpoints. Returns whether it is the current one."""
        endpoints = ",".join(member.client_url for member in plan.members)
        return store_context(self.name, {"RAFTKV_ENDPOINTS": endpoints, **self._files})
