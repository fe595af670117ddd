"""The HTTP/2 wire format (RFC 9113). `raftkv/api/http/http2.py` runs a connection with it.

frames.py         the format of frames
header_blocks.py  the headers of requests and responses
header_table.py   header compression (HPACK)
streams.py        one request and its response, under flow control
grpc_calls.py     the streams that serve gRPC calls without a task
"""
