"""Assembles etcd's API, which a node serves alongside the native one."""

from raftkv.api.request import OtherApi
from raftkv.api.routes import ROUTES
from raftkv.etcd import gateway, probes
from raftkv.etcd.grpc import EtcdGrpc
from raftkv.etcd.metrics import EtcdMetrics


def etcd_api() -> OtherApi:
    handlers = (*gateway.handlers(), *probes.handlers())
    metrics = EtcdMetrics([*ROUTES, *(route for route, _ in handlers)])
    return OtherApi(
        handlers, gateway.render_etcd_error, lambda server: EtcdGrpc(server, metrics).grpc(), metrics.derive
    )
