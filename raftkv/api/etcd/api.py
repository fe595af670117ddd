"""Assembles the etcd API, which a node serves alongside the native one."""

from functools import partial

from raftkv.api.etcd import errors, probes
from raftkv.api.etcd.methods import BLOCKING, HEALTH_WATCH, KEEP_ALIVE, methods
from raftkv.api.etcd.metrics import EtcdMetrics
from raftkv.api.etcd.transport import gateway
from raftkv.api.etcd.transport.grpc import Server, UnaryCalls, open_keepalive
from raftkv.api.etcd.transport.grpc_streams import StreamingCalls
from raftkv.api.pipeline.router import OtherApi
from raftkv.api.pipeline.routes import ROUTES
from raftkv.api.wire.http2.grpc_calls import Grpc


def etcd_api() -> OtherApi:
    handlers = (*gateway.handlers(), *probes.handlers())
    metrics = EtcdMetrics([*ROUTES, *(route for route, _ in handlers)])

    def grpc(server: Server) -> Grpc:
        calls = UnaryCalls(server, metrics)
        keepalive = partial(open_keepalive, calls, server.pipeline.router.by_path(KEEP_ALIVE))
        serve = StreamingCalls(calls, server.pipeline).serve
        writes = frozenset(method.path for method in methods() if method.effect == "write")
        return Grpc(calls.handlers(), serve, BLOCKING, {KEEP_ALIVE: keepalive}, HEALTH_WATCH, writes)

    return OtherApi(handlers, errors.render_etcd_error, grpc, metrics.derive)
