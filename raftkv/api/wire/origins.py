"""Protects a node from web pages: cross-origin writes and DNS rebinding. No I/O.

A browser sends the requests of any page to any address, even to a port that only its own machine can reach.
Three rules keep such a page out:

- `foreign_origin`: a page from another origin may not change anything. The browser names the origin.
- `wrong_host`: an attacker can point the name of their own site at this node (DNS rebinding). The browser
  then sees one origin, but the Host header still has the attacker's name. So a request that a browser could
  have sent must use a name that an attacker cannot own, or one given with `--allow-host`.
- `RESOURCE_POLICY`: a page from another origin may not load a value as a script, a style or an image, which
  needs no CORS. The browser enforces this.

Pages of the origins given with `--allow-origin` may do everything that the node's own pages may (Fetch
standard, "CORS protocol").

The second rule is needed only without tokens and TLS: such a page has no token, and the node's certificate
does not match its name.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Final

from raftkv.api.wire.headers import HEADERS
from raftkv.api.wire.problems import ForeignOrigin, WrongHost

# Top-level domains that never appear in public DNS (RFC 6761, RFC 6762, and `internal`). Kubernetes service
# names end in `svc`, or in `local` when fully qualified.
_PRIVATE = frozenset({"internal", "local", "localhost", "svc", "test"})
_HOST = re.compile(r"(\[[^\]]*\]|[^:]*)(?::[0-9]*)?")

RESOURCE_POLICY: Final = "Cross-Origin-Resource-Policy: same-origin\r\n"

# The preflight response for an allowed origin. Browsers cache it for ten minutes.
PREFLIGHT: Final = (
    "Access-Control-Allow-Methods: GET, HEAD, PUT, POST, DELETE\r\n"
    f"Access-Control-Allow-Headers: {', '.join(HEADERS.values())}\r\n"
    "Access-Control-Max-Age: 600\r\n"
)


def may_be_from_browser(headers: Mapping[bytes, bytes]) -> bool:
    """Returns whether a browser could have sent a request with these headers, whose names are in lower case.

    A rebinding page's GET over plain HTTP has neither Origin nor Sec-Fetch-*, and some browsers let a page
    replace User-Agent. But a page cannot remove Accept-Language, and cannot set TE or Sec-Fetch-Mode.
    """
    if b"te" in headers and headers.get(b"content-type", b"").startswith(b"application/grpc"):
        return False
    if b"origin" in headers or b"sec-fetch-site" in headers:
        return True
    if b"accept-language" in headers:
        return b"sec-fetch-mode" not in headers  # Node's fetch sends both, but never Sec-Fetch-Site.
    agent = headers.get(b"user-agent", b"")
    return agent.startswith(b"Mozilla/") and b"PowerShell/" not in agent


class AllowedSites:
    """The accepted hosts and origins. `names` are this node's host names, `origins` are other sites whose
    pages may use it, and `any_host` disables the host check."""

    def __init__(
        self, names: Collection[str] = (), origins: Collection[str] = (), *, any_host: bool = False
    ) -> None:
        self.origins = frozenset(origins)
        self._names = frozenset(name.lower().rstrip(".") for name in names)
        self._any_host = any_host

    def serves_host(self, host: str) -> bool:
        """Returns whether a Host header is accepted. Browsers treat a name that ends in a number as an IP
        address."""
        name = _name_in(host)
        last_label = name.rpartition(".")[2]
        is_address = last_label.isdigit() or name.startswith("[")
        is_private = "." not in name or last_label in _PRIVATE
        return self._any_host or is_address or is_private or name in self._names

    def always_accepts(self, host: str, headers: Mapping[str, str]) -> bool:
        """Returns True if `check` accepts these headers with any method."""
        return "Origin" not in headers and "Sec-Fetch-Site" not in headers and self.serves_host(host)

    def check(self, method: str, host: str, headers: Mapping[str, str]) -> None:
        """Checks a request that a browser may have sent. Raises WrongHost or ForeignOrigin."""
        if not self.serves_host(host):
            raise WrongHost(
                f"browsers may not reach this node as {_name_in(host)!r}; add the name with --allow-host"
            )
        origin, site = headers.get("Origin"), headers.get("Sec-Fetch-Site")
        # Sec-Fetch-Site, the browser's own classification, takes precedence over comparing names. A page on
        # another port has this node's host name too, and its requests carry the user's cookies and client
        # certificate.
        is_cross_origin = site in ("cross-site", "same-site")
        if origin is None:
            foreign = is_cross_origin and method not in ("GET", "HEAD")
        elif site == "same-origin" or origin in self.origins:
            foreign = False
        else:
            foreign = is_cross_origin or not self._is_own(origin, host)
        if foreign:
            raise ForeignOrigin(
                f"a web page from {origin or 'another site'} sent this request; only this node's own origin "
                "and those given with --allow-origin are allowed. Behind a proxy that changes the Host "
                "header, add its name with --allow-host"
            )

    def _is_own(self, origin: str, host: str) -> bool:
        authority = origin.partition("://")[2]
        return authority.lower() == host.lower() or _name_in(authority) in self._names


def _name_in(host: str) -> str:
    match = _HOST.fullmatch(host)
    return host if match is None else match[1].lower().rstrip(".")
