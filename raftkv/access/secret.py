"""The token format, and the hashing of secrets.

    token  = "rkv_" id "_" secret
    id     = 8 to 32 of 0-9 a-z: names the token in logs; not secret
    secret = 32 to 256 of 0-9 A-Z a-z _ -

`new_token` generates an id of 16 and a secret of 64 hexadecimal digits. The secret is hashed by scrypt (RFC
7914) with its own salt. The cost is high for the cluster's first token, since operators may choose a weak
one. Nodes generate all others, and nobody can guess 256 random bits, however fast the hash is.

The first token can be given to the nodes as its hash, so that no machine of the cluster holds the token:

    hashed token = "scrypt:" id ":" salt ":" hash      with salt and hash in hexadecimal digits

A user's secret is the slow scrypt hash of the password, in hexadecimal digits. The cluster stores only a fast
hash of that secret, as SCRAM does (RFC 5802). So signing in needs no write, and the token is valid on every
node until the password changes. A backup reveals no token, and each guess of a password costs a slow hash.

The cluster also keeps the password's bcrypt hash, so that users can move to and from etcd in snapshot files.
A user from etcd has only that hash, and gets a secret at the first sign-in.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from typing import Final, NamedTuple

import msgspec

from raftkv.kv.tokens import Token, User

TOKEN: Final = re.compile(r"rkv_([0-9a-z]{8,32})_([0-9A-Za-z_-]{32,256})", re.ASCII)
HASHED_TOKEN: Final = re.compile(r"scrypt:([0-9a-z]{8,32}):([0-9a-f]{32}):([0-9a-f]{64})", re.ASCII)
SIGNED: Final = re.compile(r"[0-9A-Za-z_-]+\.[0-9A-Za-z_-]+\.[0-9A-Za-z_-]*", re.ASCII)  # a JSON Web Token
FORM: Final = "rkv_ID_SECRET, an id of 8 to 32 of 0-9 a-z and a secret of 32 to 256 of 0-9 A-Z a-z _ -"
Cost = tuple[int, int, int]  # n, r, p
COST: Final = (1 << 14, 8, 1)  # 16 MiB and about 40 ms, once on each node
# Hashed tokens don't state their cost, so this stays fixed even if COST changes.
HASHED_TOKEN_COST: Final = (1 << 14, 8, 1)
RANDOM_SECRET_COST: Final = (2, 1, 1)  # a few microseconds
SALT_BYTES: Final = 16
MEMORY_BYTES_MAX: Final = 128 << 20  # the limit for one verification, whatever cost the token's record has
BCRYPT_COST: Final = 10  # etcd's default
_BCRYPT_COST_MIN: Final = 4  # the lowest that bcrypt defines
BCRYPT_COST_MAX: Final = 16  # takes seconds, during which no other password is checked
_BCRYPT: Final = re.compile(rb"\$2[abxy]\$(\d\d)\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}")
_BCRYPT_BYTES_MAX: Final = 72  # bcrypt ignores the rest of a password


class NewToken(NamedTuple):
    id: str
    text: str  # what a client presents


def new_token() -> NewToken:
    token_id = secrets.token_hex(8)
    return NewToken(token_id, f"rkv_{token_id}_{secrets.token_hex(32)}")


def split(text: str) -> tuple[str, bytes] | None:
    """Returns `(id, secret)`, or None if `text` is not a token."""
    match = TOKEN.fullmatch(text)
    return None if match is None else (match[1], match[2].encode())


def hash_token(text: str) -> str:
    """Returns the hashed form of a valid token. It is as slow as `hashed`."""
    parts = split(text)
    assert parts is not None
    token_id, secret = parts
    salt = secrets.token_bytes(SALT_BYTES)
    return f"scrypt:{token_id}:{salt.hex()}:{hashed(secret, salt, HASHED_TOKEN_COST).hex()}"


def hashed(secret: bytes, salt: bytes, cost: Cost = COST) -> bytes:
    """This may take tens of milliseconds, so call it in an executor thread."""
    n, r, p = cost
    return hashlib.scrypt(secret, salt=salt, n=n, r=r, p=p, maxmem=MEMORY_BYTES_MAX, dklen=32)


def without_password(token_id: str, name: str, *, created_ms: int) -> User:
    """Returns a user that has no roles, and accepts no password yet."""
    return User(token_id, name, grants=(), salt=b"", hash=b"", cost=RANDOM_SECRET_COST, created_ms=created_ms)


def with_password(user: User, password: str) -> User:
    """Returns the user with a new salt and this password. It is slow, so call it in an executor thread."""
    import bcrypt  # most processes never need it

    digest = bcrypt.hashpw(password.encode()[:_BCRYPT_BYTES_MAX], bcrypt.gensalt(BCRYPT_COST, b"2a"))
    return _with_secret(msgspec.structs.replace(user, bcrypt=digest), password)


def with_bcrypt(user: User, digest: bytes) -> User:
    """Returns the user with only etcd's hash of a password. Raises ValueError if that can't be used."""
    match = _BCRYPT.fullmatch(digest)
    if match is None or not _BCRYPT_COST_MIN <= int(match[1]) <= BCRYPT_COST_MAX:
        raise ValueError(
            f"a password hash must be bcrypt, with a cost of {_BCRYPT_COST_MIN} to {BCRYPT_COST_MAX}"
        )
    return msgspec.structs.replace(user, hash=b"", bcrypt=digest)


def completed(user: User, password: str) -> User | None:
    """Returns the user with a secret derived from the password, or None if the password does not match the
    bcrypt hash. This is for a user that has only that hash (`with_bcrypt`). It is slow."""
    import bcrypt

    matches = bcrypt.checkpw(password.encode()[:_BCRYPT_BYTES_MAX], user.bcrypt)
    return _with_secret(user, password) if matches else None


def _with_secret(user: User, password: str) -> User:
    salt = secrets.token_bytes(SALT_BYTES)
    user = msgspec.structs.replace(user, salt=salt, cost=RANDOM_SECRET_COST, password_cost=COST)
    return msgspec.structs.replace(user, hash=hashed(_user_secret(user, password), salt, user.cost))


def token_of(user: User, password: str) -> str | None:
    """Returns the user's token, or None if the password is wrong. It is as slow as `with_password`."""
    if not user.hash:
        return None
    secret = _user_secret(user, password)
    return f"rkv_{user.id}_{secret.decode()}" if is_secret_of(secret, user) else None


def _user_secret(user: User, password: str) -> bytes:
    # scrypt pads its input with zero bytes. The digest keeps "a" and "a\0" apart.
    digest = hashlib.sha256(password.encode()).digest()
    return hashed(digest, user.salt, user.password_cost).hex().encode()


def is_secret_of(secret: bytes, token: Token) -> bool:
    """As slow as `hashed`. Compares in constant time."""
    try:
        return hmac.compare_digest(hashed(secret, token.salt, token.cost), token.hash)
    except (ValueError, TypeError, OverflowError):  # the cost is invalid, or needs too much memory
        return False
