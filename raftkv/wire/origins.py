"""Which web pages may use this node, and by which names it may be called. PURE.

A browser sends the requests of any page to any address, also to a port that only its own machine can reach.
The page can't read the answers, but the node would carry out the requests. Two rules prevent this:

- `foreign_origin`: a page of another origin may not change anything. The browser names the origin.
- `wrong_host`: an attacker can let the name of a page's own host lead to this node (DNS rebinding). To the
  browser, both are then one origin, and the page may read answers too. But the Host header has the attacker's
  name. So a node answers only to names that an attacker can't own, and to those that it was told.

Pages of the origins that a node was told (`--allow-origin`) may do all that its own pages may. Browsers let
them, because the answers say so (Fetch standard, "CORS protocol").

The second rule matters only where nothing else is asked for. Such a page has no token. With TLS, the node's
certificate doesn't fit the page's name.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Final

from raftkv.wire.parsing import HEADERS
from raftkv.wire.problems import ForeignOrigin, WrongHost

# Top-level names that public DNS never has (RFC 6761, RFC 6762, and `internal`). `svc` is what names of
# Kubernetes services end with, unless they are complete: then it is `local`.
_PRIVATE = frozenset({"internal", "local", "localhost", "svc", "test"})
_HOST = re.compile(r"(\[[^\]]*\]|[^:]*)(?::[0-9]*)?")


# What a page of an allowed origin may send. Its browser asks again after ten minutes.
PREFLIGHT: Final = (
    "Access-Control-Allow-Methods: GET, HEAD, PUT, POST, DELETE\r\n"
    f"Access-Control-Allow-Headers: {', '.join(HEADERS.values())}\r\n"
    "Access-Control-Max-Age: 600\r\n"
)


class Sites:
    """`names`: hosts by which clients call this node. `origins`: of other sites whose pages may use it.
    `any_host`: names are not checked."""

    def __init__(
        self, names: Collection[str] = (), origins: Collection[str] = (), *, any_host: bool = False
    ) -> None:
        self.origins = frozenset(origins)
        self._names = frozenset(name.lower().rstrip(".") for name in names)
        self._any_host = any_host

    def answers_to(self, host: str) -> bool:
        """`host`: a Host header. Browsers read a name that ends with a number as an address."""
        name = _name_in(host)
        last = name.rpartition(".")[2]
        own = last == name or last.isdigit() or last in _PRIVATE or name in self._names
        return own or self._any_host or name.startswith("[")

    def knows(self, host: str, headers: Mapping[str, str]) -> bool:
        """True if `check` has nothing to object to, whatever the method: no browser sent the request."""
        return "Origin" not in headers and "Sec-Fetch-Site" not in headers and self.answers_to(host)

    def check(self, method: str, host: str, headers: Mapping[str, str]) -> None:
        """Raises WrongHost, ForeignOrigin."""
        if not self.answers_to(host):
            raise WrongHost(
                f"header Host: this node is not called {_name_in(host)!r}; allowed are addresses, names "
                "without a dot, and names given with --allow-host"
            )
        origin, site = headers.get("Origin"), headers.get("Sec-Fetch-Site")
        if origin is None:
            foreign = site in ("cross-site", "same-site") and method not in ("GET", "HEAD")
        else:
            own = site == "same-origin" or origin in self.origins or self._is_own(origin, host)
            foreign = not own
        if foreign:
            raise ForeignOrigin(
                f"a web page of {origin or 'another site'} sent this request; allowed are pages of this "
                "node's own origin, and of those given with --allow-origin. Behind a proxy that changes the "
                "Host header, give its name with --allow-host"
            )

    def _is_own(self, origin: str, host: str) -> bool:
        place = origin.partition("://")[2]
        return place.lower() == host.lower() or _name_in(place) in self._names


def _name_in(host: str) -> str:
    match = _HOST.fullmatch(host)
    return host if match is None else match[1].lower().rstrip(".")
