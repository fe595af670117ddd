"""raftkv's own HTTP API. `etcd/` is its sibling.

**The problem.** Everything must be usable with curl: values are plain bodies, revisions are ETags, and errors
are problem documents.

Each family of routes has a file, and `table.py` maps the routes of `api/routes/` to their handlers. `keys.py`
is the place to start. These files support the handlers:

    bodies.py          decodes operations from JSON, for `transaction_body.py` and `batch_lines.py`
    line_splitting.py  cuts the body of a batch into lines; `batch.py` names its other parts
    pages.py           the cursors of lists
    large_values.py    streams values to and from the store
    watch_stream.py    the connection of a watch, and `watch_messages.py` what it sends
    schemas/           the types of the responses
    openapi/           the OpenAPI document, from the routes and those types

Handlers raise errors, and `wire/problems.py` maps them to statuses. A handler rejects what it can before it
reads the body, so that a large upload fails before it crosses the network.
"""
