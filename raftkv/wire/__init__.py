"""The wire formats of HTTP/1.1 and HTTP/2. Nothing here opens a socket or runs a handler.

**The problem.** Clients may be slow, broken or hostile. So every header, body and queue has a limit, and each
rejection names the limit that was exceeded.

    request_head.py    parses request lines and headers, and caches what repeated headers mean
    body.py            receives request bodies within the memory budget
    carrier.py         what bodies and streams need of their connection
    chunked.py         finds the end of an HTTP/1.1 body
    parsing.py         parses paths, keys, durations and ids; `query.py` and `headers.py` build on it
    content.py         checks a body against its digest and its Content-Range
    conditions.py      parses If-Match and If-None-Match
    origins.py         decides which browser origins and host names are accepted
    responses.py       renders responses, and `results.py` their JSON
    refusals.py        turns failed results into errors
    problems.py        is the only table from errors to HTTP statuses
    pause_detector.py  detects a pause of the process, after which requests are too old to execute
    byte_ranges.py     parses the Range header
    grpc.py            frames gRPC messages
    http2/             frames, header compression and streams
"""
