"""The wire formats of HTTP/1.1 and HTTP/2. Nothing here opens a socket or runs a handler.

**The problem.** Clients may be slow, broken or hostile. So every header, body and queue has a limit, and each
rejection names the limit that was exceeded.

    request_head.py    parses request lines and headers, and caches what repeated headers mean
    parsing.py         parses paths, queries, keys, durations and ids
    headers.py         picks the headers that raftkv reads, and validates them
    conditions.py      parses If-Match, If-None-Match and Range
    origins.py         decides which browser origins and host names are accepted
    body.py            receives request bodies within the memory budget
    content.py         checks a body against its digest and its Content-Range
    responses.py       renders responses, and results as JSON
    problems.py        turns failed results into errors, and has the only table from errors to statuses
    pause_detector.py  detects a pause of the process, after which requests are too old to execute
    grpc.py            frames gRPC messages
    http2/             frames, header compression and streams

Whatever has state here, such as a body, a stream or a cache, is used only on the event loop.
"""
