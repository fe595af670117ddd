"""The responses about tokens and roles."""

from typing import Annotated, NotRequired, TypedDict

from raftkv.api.rest.schemas.fields import (
    AtRevision,
    Base64,
    Count,
    Time,
    doc,
    example,
)

TokenId = Annotated[str, example("5f0d4c7a91b2e836")]


class Grant(TypedDict):
    """read, write and admin apply to a prefix. Through etcd's API, they can apply to a key or a range."""

    role: Annotated[str, doc("read, write, admin, operator, or a custom role.", "write")]
    prefix: NotRequired[Annotated[str, example("builds/")]]
    key: NotRequired[str]
    start: NotRequired[str]
    end: NotRequired[Annotated[str, doc("The first key after the range, if it is bounded.")]]
    prefix_base64: NotRequired[Base64]
    key_base64: NotRequired[Base64]
    start_base64: NotRequired[Base64]
    end_base64: NotRequired[Base64]


class Identity(TypedDict):
    issuer: str
    subject: str


class User(TypedDict):
    roles: list[str]


class Token(TypedDict):
    """The public fields of a token."""

    id: TokenId
    name: Annotated[str, example("ci")]
    grants: list[Grant]
    rate: Annotated[Count, doc("Maximum operations per second on each node. 0 means unlimited.", 100)]
    created: Annotated[Time, example("2026-11-23T17:58:22Z")]
    created_by: Annotated[
        str | None,
        doc("ID of the token that created this token, or to which it was transferred.", "9b1f0c2a77e4d653"),
    ]
    ends_with: Annotated[str | None, doc("The id of the token whose revocation also revokes this one.", None)]
    expires: Annotated[Time | None, example(None)]
    expired: bool
    identity: Annotated[Identity | None, doc("The OIDC identity of a token that has no secret.", None)]
    user: NotRequired[Annotated[User, doc("Present only for users of the etcd API.")]]


class TokenCreated(Token, AtRevision):
    warning: NotRequired[
        Annotated[
            str,
            doc("Present if the lifetime was shortened to that of the creator."),
        ]
    ]
    token: NotRequired[
        Annotated[
            str,
            doc(
                "The secret token. It is returned only in this response.",
                "rkv_5f0d4c7a91b2e836_" + "0123456789abcdef" * 4,
            ),
        ]
    ]


class TokenList(AtRevision):
    tokens: list[Token]
    table: NotRequired[
        Annotated[Base64, doc("All tokens, users and roles with their hashes, in an internal format.")]
    ]


class TokenRevoked(AtRevision):
    revoked: TokenId
    dependents: Annotated[
        list[Token],
        doc("Dependent tokens that were also revoked. May be incomplete in a replayed response.", []),
    ]


class TokenMove(TypedDict):
    """A token after a handover."""

    id: TokenId
    name: Annotated[str, example("ci")]
    ends_with: Annotated[str | None, doc("Null if the token no longer depends on another token.", None)]
    expires: Annotated[Time | None, doc("Expiration time, which a handover does not change.", None)]
    withdrawn: Annotated[
        list[Grant], doc("Grants that were removed because the creator no longer had them.", [])
    ]
    rate: Annotated[Count, doc("The lowest rate limit of the token and its creators, or 0 for none.", 100)]
    previous_rate: Annotated[Count, doc("The effective rate limit before the handover.", 100)]


class TokensHandedOver(AtRevision):
    to: TokenId
    tokens: Annotated[list[TokenMove], doc("Empty in a replayed response.")]
    count: Annotated[
        Count, doc("Number of tokens transferred. Tokens that they created remain dependent on them.", 1)
    ]


class Role(TypedDict):
    """A named list of grants."""

    name: Annotated[str, example("builder")]
    grants: list[Grant]


class RoleSet(Role, AtRevision):
    """The role as it is now."""


class RoleList(AtRevision):
    roles: list[Role]


class RoleDeleted(AtRevision):
    deleted: Annotated[str, example("builder")]
