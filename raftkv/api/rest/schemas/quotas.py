"""The responses about usage and quotas."""

from typing import Annotated, NotRequired, TypedDict

from raftkv.api.rest.schemas.access import TokenId
from raftkv.api.rest.schemas.fields import AtRevision, Base64, Count, doc, example

Limit = Annotated[Count | None, doc("Null means unlimited.", 100_000)]


class PrefixUsage(TypedDict):
    """The keys with a prefix."""

    prefix: NotRequired[Annotated[str, example("shop/")]]
    prefix_base64: NotRequired[Base64]
    keys: Annotated[Count, example(1_200)]
    bytes: Annotated[Count, doc("Total size of the keys and values, including offloaded values.", 96_000)]


class Usage(PrefixUsage, AtRevision):
    folders: Annotated[list[PrefixUsage], doc("Folders, largest first. Each includes its subfolders.")]
    folders_total: Annotated[Count, doc("Total number of folders within `depth`.", 1)]


class ClientUsage(TypedDict):
    """What a client holds on the node now. `requests` and `busy_seconds` count since the node started."""

    client: Annotated[str, doc("Token ID, or the address of an unauthenticated client.", "5f0d4c7a91b2e836")]
    name: Annotated[str | None, doc("The token's name.", "ci")]
    requests: Annotated[Count, example(5_120)]
    busy_seconds: Annotated[float, doc("Time spent on long-running requests, such as large listings.", 0.25)]
    connections: Annotated[Count, example(4)]
    streams: Annotated[Count, example(0)]
    watches: Annotated[Count, example(2)]
    waiters: Annotated[Count, doc("Requests that wait for a lock, a change or a revision.", 0)]
    buffer_bytes: Annotated[Count, doc("Unfinished requests and unread responses.", 0)]
    leases: Annotated[Count, doc("Cluster-wide count. May exclude leases created before a restart.", 3)]
    idempotency_keys: Annotated[
        Count, doc("Cluster-wide number of idempotency keys with an `idempotency_ttl`.", 100)
    ]
    idempotency_bytes: Annotated[
        Count,
        doc(
            "Memory used by idempotency keys with an `idempotency_ttl`. Attributed to `anyone` if "
            "authentication is disabled.",
            31_000,
        ),
    ]
    stored_response_bytes: Annotated[Count, doc("Memory for a token's other idempotency keys.", 750)]


class ClientUsageList(TypedDict):
    node: Annotated[str, example("n1")]
    clients: list[ClientUsage]


class PrefixQuota(PrefixUsage):
    bytes_max: Limit
    keys_max: Limit


class TokenQuota(TypedDict):
    token: TokenId
    name: Annotated[str | None, doc("null if the token no longer exists.", "ci")]
    leases: Annotated[Count, example(3)]
    leases_max: Limit
    watches: Annotated[Count, doc("Number of watches on this node. The limit applies per node.", 2)]
    watches_max: Limit


class Headroom(TypedDict):
    """How much more data the cluster takes, and the error of a write beyond that."""

    bytes: Annotated[
        int,
        doc(
            "Remaining capacity for keys, values and content types. Negative if over quota.",
            4_096,
        ),
    ]
    code: Annotated[str, example("quota_exceeded")]
    detail: Annotated[str, example("keys and values have 1044480 bytes; …")]


class QuotaList(AtRevision):
    prefixes: list[PrefixQuota]
    tokens: list[TokenQuota]
    room: NotRequired[Annotated[Headroom, doc("Present only if requested and a limit is known.")]]


class QuotaChanged(AtRevision):
    """The change is in force from this revision on."""
