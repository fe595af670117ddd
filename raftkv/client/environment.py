"""Finds the cluster's endpoints and the credentials. What the caller omits comes from the environment:

    RAFTKV_CONTEXT                        the name of a cluster stored by `raftkv context add`
    RAFTKV_ENDPOINTS                      comma-separated node URLs, or HOST:PORT
    RAFTKV_TOKEN, RAFTKV_TOKEN_FILE       the token, or a file that contains it
    RAFTKV_CA_FILE                        the CA that signs the nodes' certificates
    RAFTKV_CERT_FILE, RAFTKV_KEY_FILE     the client certificate and its key

A context's endpoints and files replace all the other variables, so that a token is never sent to the wrong
cluster. Without RAFTKV_CONTEXT and RAFTKV_ENDPOINTS, the context selected by `raftkv context use` applies.
The `raftkv` command follows the same rules.
"""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlsplit

import msgspec

from raftkv.client.credentials import checked_token, read_token, tls_context
from raftkv.client.retry import origin_of
from raftkv.system.text_files import NotText, read_text, strip_json_comments

DEFAULT_ENDPOINTS: Final = ("http://127.0.0.1:8400", "http://127.0.0.1:8410", "http://127.0.0.1:8420")
# These have no scheme, because it depends on whether certificates are configured.
DEFAULT_HOSTS: Final = ",".join(url.removeprefix("http://") for url in DEFAULT_ENDPOINTS)

CONTEXT_VARIABLES: Final = (
    "RAFTKV_ENDPOINTS",
    "RAFTKV_CA_FILE",
    "RAFTKV_CERT_FILE",
    "RAFTKV_KEY_FILE",
    "RAFTKV_TOKEN_FILE",
)


class Contexts(msgspec.Struct, frozen=True):
    """The stored clusters, each as the variables that it stands for. `current` is "" if none is in use."""

    current: str = ""
    by_name: Mapping[str, Mapping[str, str]] = msgspec.field(default_factory=dict)


def contexts_file(variables: Mapping[str, str]) -> Path:
    home = variables.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return Path(home, "raftkv", "contexts.json")


def stored_contexts(variables: Mapping[str, str]) -> Contexts:
    """Raises ValueError if the file can't be read."""
    path = contexts_file(variables)
    try:
        return msgspec.json.decode(strip_json_comments(read_text(path)), type=Contexts)
    except FileNotFoundError:
        return Contexts()
    except OSError as error:
        raise ValueError(f"contexts file {path}: cannot be read: {error.strerror}") from None
    except (msgspec.MsgspecError, NotText) as error:
        raise ValueError(f"contexts file {path}: {error}; fix it or delete it") from None


def active_context(variables: Mapping[str, str]) -> str:
    """Returns its name, or "". Raises ValueError."""
    name = variables.get("RAFTKV_CONTEXT", "")
    return name if name or variables.get("RAFTKV_ENDPOINTS") else stored_contexts(variables).current


def in_context(variables: Mapping[str, str]) -> Mapping[str, str]:
    """Returns the variables with the active context applied. Raises ValueError."""
    if not (name := active_context(variables)):
        return variables
    contexts = stored_contexts(variables)
    if name not in contexts.by_name:
        known = ", ".join(contexts.by_name) or "none"
        raise ValueError(f"there is no context {name!r}; stored contexts: {known}. See `raftkv context list`")
    replaced = {*CONTEXT_VARIABLES, "RAFTKV_TOKEN", "RAFTKV_CONTEXT"}
    others = {variable: value for variable, value in variables.items() if variable not in replaced}
    return {**others, **contexts.by_name[name]}


def tls_of(variables: Mapping[str, str]) -> ssl.SSLContext | None:
    """Returns None if no TLS file is configured. Raises ConfigError."""
    variables = in_context(variables)
    names = ("RAFTKV_CA_FILE", "RAFTKV_CERT_FILE", "RAFTKV_KEY_FILE")
    files = [Path(variables[name]) if variables.get(name) else None for name in names]
    return tls_context(*files) if any(files) else None


def token_of(variables: Mapping[str, str], file: Path | None = None) -> str | Path | None:
    """Returns the token or the path of its file. `file` overrides the environment. Raises ValueError."""
    variables = in_context(variables)
    if file is None and variables.get("RAFTKV_TOKEN_FILE"):
        file = Path(variables["RAFTKV_TOKEN_FILE"])
    if file is None:
        text = variables.get("RAFTKV_TOKEN")
        return checked_token(text, "RAFTKV_TOKEN") if text else None
    token = read_token(file)
    # The client reads a file again, because it may be rotated. A pipe can be read only once.
    return file if file.is_file() else token


def ignored_token_warning(variables: Mapping[str, str], used: str | Path | None) -> str | None:
    """Returns a warning if the environment names a token, but `token_of` has chosen another. The user may
    expect the permissions of a restricted token, and get those of an administrator."""
    text, file = variables.get("RAFTKV_TOKEN", "").strip(), variables.get("RAFTKV_TOKEN_FILE")
    if isinstance(used, str):  # It is from RAFTKV_TOKEN or from a pipe.
        is_ignored = text and text != used
        return "RAFTKV_TOKEN is ignored, because a token file takes precedence" if is_ignored else None
    if text and (used is None or text != read_token(used)):
        ignored = "RAFTKV_TOKEN is ignored, because a token file or a context takes precedence"
    elif file and (used is None or os.path.realpath(file) != os.path.realpath(used)):
        ignored = "RAFTKV_TOKEN_FILE is ignored, because a context takes precedence"
    else:
        return None
    return f"{ignored}; using {'no token' if used is None else f'the token in {used}'}"


def endpoints_of(variables: Mapping[str, str], scheme: str) -> tuple[str, ...]:
    """Raises ValueError if the endpoints or the context are invalid."""
    text = in_context(variables).get("RAFTKV_ENDPOINTS")
    try:
        return parse_endpoints(text or DEFAULT_HOSTS, scheme)
    except ValueError as error:
        raise ValueError(f"RAFTKV_ENDPOINTS: {error}") from None


def parse_endpoints(endpoints: str | Iterable[str], scheme: str = "http") -> tuple[str, ...]:
    """Parses a list or comma-separated string of URLs. `scheme` is added to entries of the form HOST:PORT.
    Raises ValueError if the input is invalid."""
    texts = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)
    parsed = []
    for index, text in enumerate(text.strip() for text in texts):
        url = text if "://" in text else f"{scheme}://{text}"
        if not _can_be_dialed(url):
            problem = "is not an endpoint; expected http(s)://HOST:PORT, or several separated by commas"
            if any("@" in each for each in texts[index:]):  # A comma may have split a password.
                raise ValueError(f"entry {index + 1} {problem}. Percent-encode any punctuation in a password")
            raise ValueError(f"{text!r} {problem}")
        parsed.append(_with_escaped_credentials(url.rstrip("/")))
    if not parsed:
        raise ValueError("no endpoint was given; pass a node's URL, such as http://127.0.0.1:8400")
    return tuple(parsed)


def _with_escaped_credentials(origin: str) -> str:
    """Returns an equivalent URL whose credentials `without_credentials` finds in any text."""
    before, at, host = origin.rpartition("@")
    return re.sub(r'[\s"]', lambda match: quote(match[0]), before) + at + host


def _can_be_dialed(url: str) -> bool:
    try:
        parts = urlsplit(url)
        named = bool(parts.hostname and parts.hostname.encode("idna")) and parts.port != 0
        return named and url.rstrip("/") == origin_of(url)
    except ValueError:  # an invalid port or host name
        return False
