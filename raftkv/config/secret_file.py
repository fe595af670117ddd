"""The format of `--secret-file`: one secret per line, newest first, with optional `#` comments.

A file that is not text holds a single secret, because random bytes may contain line endings.
"""

from __future__ import annotations

from raftkv.errors import ConfigError
from raftkv.system.text_files import NotText, content_lines, decode_text

SECRET_BYTES_MIN = 16
SECRET_BYTES_MAX = 4096
SECRETS_MAX = 8  # An unauthenticated peer's first message is checked against each.
HOW_TO_GENERATE = "Generate one with `openssl rand -hex 32`"


def parse_secrets(raw: bytes, source: str) -> tuple[bytes, ...]:
    """Returns the secrets, newest first. Raises ConfigError, which names `source` and never quotes a
    secret."""
    lines = _secret_lines(raw)
    if not lines:
        raise ConfigError(
            f"{source}: there is no secret, only blank lines or comments that begin with #. Add the same "
            f"secret on every member. {HOW_TO_GENERATE}"
        )
    for number, secret in lines:
        if not SECRET_BYTES_MIN <= len(secret) <= SECRET_BYTES_MAX:
            subject = "the secret" if len(lines) == 1 else f"the secret in line {number}"
            raise ConfigError(
                f"{source}: {subject} has {len(secret)} bytes, "
                f"but must have {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX}. {HOW_TO_GENERATE}"
            )
    if len(lines) > SECRETS_MAX:
        raise ConfigError(
            f"{source}: there are {len(lines)} secrets, but the maximum is {SECRETS_MAX}. Remove the old "
            "ones at the end"
        )
    return tuple(secret for _, secret in lines)


def legacy_secret(raw: bytes) -> bytes | None:
    """Returns the secret that a member on an earlier release may derive from this file, or None if no such
    extra secret is needed.

    Those releases use the whole file as one secret: at protocol level 1 always, and at level 4 unless the
    file is ASCII. That is safe to accept during an upgrade, since it contains the real secret. Level 4 also
    takes an ASCII comment line for a secret. That is never accepted, and need not be: such a member goes on
    to try its next line.
    """
    stripped = raw.strip()
    secrets = [secret for _, secret in _secret_lines(raw)]
    has_only_secrets = stripped.isascii() and stripped.split() == b" ".join(secrets).split()
    return None if has_only_secrets or stripped in secrets else stripped


def _secret_lines(raw: bytes) -> list[tuple[int, bytes]]:
    """Returns each secret with its line number."""
    text: str | None
    try:
        text = decode_text(raw)
    except NotText:
        text = _without_non_ascii_comments(raw)
    if text is None or not "".join(text.split()).isprintable():
        return [(1, raw.strip())]
    if len(text.split()) == 1:  # a generated password may begin with #
        return [(1, text.strip().encode())]
    return [(number, line.encode()) for number, line in content_lines(text)]


def _without_non_ascii_comments(raw: bytes) -> str | None:
    """Decodes a file that is ASCII apart from comments in a legacy code page. Returns None for any other."""
    text = raw.decode("latin-1")
    lines = [line for _, line in content_lines(text)]
    if lines and all(line.isascii() and len(line) >= SECRET_BYTES_MIN for line in lines):
        return "\n".join(lines)
    return None
