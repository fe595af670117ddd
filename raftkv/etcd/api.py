"""etcd's API as one node serves it, beside our own."""

from raftkv.api.request import OtherApi
from raftkv.etcd.gateway import handlers, in_etcds_words
from raftkv.etcd.grpc import EtcdGrpc


def etcd_api() -> OtherApi:
    return OtherApi(tuple(handlers()), in_etcds_words, lambda server: EtcdGrpc(server).grpc())
