"""raftkv's own HTTP API. `etcd/` is its sibling.

**The problem.** Everything must be usable with curl: values are plain bodies, revisions are ETags, and errors
are problem documents.

Each family of routes has a file, and `table.py` maps the rows of `api/routes/` to handlers. `keys.py` is
the place to start. `pages.py` has the cursors of lists, and `large_values.py` streams values to and from the
store. `transaction_body.py` and `batch_lines.py` decode JSON requests with `bodies.py`, and `schemas.py` has
the types of the responses. `openapi.py` builds the OpenAPI document from the routes, those types
(`json_schema.py`) and `examples.py`.

Handlers raise errors, and `wire/problems.py` maps them to statuses. A handler rejects what it can before it
reads the body, so that a large upload fails before it crosses the network.
"""
