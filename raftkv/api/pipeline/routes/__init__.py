"""The routes of the native API, as data. PURE (no I/O).

A route declares its method, path, parameters, access rule and errors. The router, the authorization and the
OpenAPI document all read that one declaration, so they can't disagree. `route.py` defines the fields, and
each family of routes has a file. To add a route, declare it there, and give it a handler in
`api/rest/table.py`.
"""

from raftkv.api.pipeline.routes import access, cluster, history, keys, leases, node, queues, quotas, snapshots
from raftkv.api.pipeline.routes.codes import EVERYWHERE
from raftkv.api.pipeline.routes.keys import (
    BY_QUERY,
    CONDITION_HEADERS,
    KEY_TEMPLATE,
    POSTED,
    STORE_TEMPLATE,
    WRITES,
)
from raftkv.api.pipeline.routes.route import ADMINISTRATION, Access, Effect, Route

__all__ = [
    "ADMINISTRATION",
    "BY_QUERY",
    "CONDITION_HEADERS",
    "EVERYWHERE",
    "KEY_TEMPLATE",
    "POSTED",
    "ROUTES",
    "STORE_TEMPLATE",
    "WRITES",
    "Access",
    "Effect",
    "Route",
]

# In the order of the OpenAPI document.
ROUTES: tuple[Route, ...] = (
    *keys.ROUTES,
    *leases.ROUTES,
    *queues.ROUTES,
    *history.ROUTES,
    *cluster.ROUTES,
    *access.ROUTES,
    *quotas.ROUTES,
    *snapshots.ROUTES,
    *node.ROUTES,
)
