"""The error codes that several routes share. `api/wire/problems.py` gives each its status. PURE (no I/O)."""

# Any request may fail with these.
EVERYWHERE = (
    "bad_request",
    "no_such_route",
    "method_not_allowed",
    "request_timeout",
    "foreign_origin",
    "wrong_host",
    "key_too_large",
    "headers_too_large",
    "overloaded",
    "not_audited",
    "internal",
    "not_implemented",
    "http_version",
)
# The route may need an offloaded value.
OFFLOADED = ("store_unavailable", "value_lost")
# It can read an earlier revision.
HISTORICAL = ("too_stale", *OFFLOADED, "compacted")
# It proposes an entry, whose outcome may remain unknown.
UNKNOWN = ("commit_timeout", "leader_changed")
# It writes, and takes an idempotency key.
WRITE = ("in_flight", "idempotency_mismatch", "idempotency_expired", *UNKNOWN)
# It adds data.
GROW = ("quota_exceeded", "disk_space_low", "memory_low")
# It changes the membership.
CHANGE = ("change_in_flight", "quorum_at_risk", *UNKNOWN)
# It uses the backup store.
STORE = ("not_ready", "store_unavailable")
# It reads one snapshot.
SNAPSHOT = ("snapshot_missing", "snapshot_damaged", *STORE)
