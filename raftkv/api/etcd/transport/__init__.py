"""Carries etcd's calls to the methods of `api/etcd/methods.py`, and their responses back.

Whichever way a call arrives, it becomes a request for the pipeline that both APIs share
(`api/pipeline/pipeline.py`), so it is authenticated, limited and measured like one of the native API.

    grpc.py           gRPC calls with one request, and keepalives that arrive one at a time
    grpc_streams.py   gRPC streams that stay open: watches, keepalives, health and an election's observers
    gateway.py        the HTTP endpoints of the methods, among them etcd's JSON gateway
    json_mapping.py   converts between the gateway's JSON and protobuf
    calls.py          turns a call into a plan for the pipeline; `transaction_size.py` checks its size first
"""
