"""Everything between a client's socket and `service/`. One port serves all of it.

http/       the listeners and connections
rest/       raftkv's own API
etcd/       etcd's v3 API, over gRPC and JSON
console/    the web page that every node serves
pipeline/   the steps that the requests of both APIs share, and telemetry
wire/       the HTTP/1.1 and HTTP/2 formats

Imports point one way: http -> rest -> pipeline -> wire, and etcd -> pipeline. `pipeline/relay/` also uses the
Python client's retry rules, to pass a request on to the leader.
"""
