"""`raftkv probe`: checks the local node. It imports little: health checks run it every few seconds."""

from __future__ import annotations

import http.client
import os
import ssl
import sys
from collections.abc import Mapping
from pathlib import Path

import click

from cluster.commands.arguments import Duration
from cluster.commands.exit_codes import EXIT_OTHER, exit_with
from raftkv.errors import ConfigError
from raftkv.net.addresses import Address, parse_address
from raftkv.net.tls.contexts import load_pair

BODY_BYTES_MAX = 4096  # The response is only printed, so the rest is not read.
_LOOPBACK_OF_WILDCARD = {"0.0.0.0": "127.0.0.1", "::": "::1"}


@click.command(
    epilog="""\b
Examples:
  raftkv probe livez
  raftkv probe readyz --address 127.0.0.1:8402

Exits with code 0 if the HTTP status is 200, and with code 1 otherwise."""
)
@click.argument("check", type=click.Choice(["livez", "readyz", "startupz"]))
@click.option(
    "--address",
    metavar="HOST:PORT",
    help="Address to probe over plain HTTP. [default: RAFTKV_OPS_LISTEN, else RAFTKV_API, else "
    "127.0.0.1:8400. The API is probed over TLS if RAFTKV_TLS_CERT is set]",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=Duration(0, 60, min_open=True),
    default="2s",
    show_default=True,
    help="Maximum time to wait for a response.",
)
def probe(check: str, address: str | None, timeout_s: float) -> None:
    """Run a liveness, readiness or startup probe against the local node. The exit code indicates the
    result.
    """
    try:
        host, port = parse_address(address) if address is not None else local_address(os.environ)
    except ValueError as error:
        raise click.UsageError(f"{error}; expected HOST:PORT") from None
    try:
        tls = local_tls_context(os.environ) if address is None else None
    except ConfigError as error:
        exit_with(EXIT_OTHER, f"the node was not probed: {error}")
    if tls is None:
        connection = http.client.HTTPConnection(host, port, timeout=timeout_s)
    else:
        connection = http.client.HTTPSConnection(host, port, timeout=timeout_s, context=tls)
    try:
        connection.request("GET", f"/{check}")
        response = connection.getresponse()
        text = response.read(BODY_BYTES_MAX).decode(errors="replace").strip()
    except (OSError, http.client.HTTPException) as error:
        exit_with(EXIT_OTHER, f"no response from {host}:{port}: {error}")
    finally:
        connection.close()
    if "Raftkv-Served-By" not in response.headers:
        exit_with(EXIT_OTHER, f"status {response.status} from {host}:{port}, which is not a raftkv node")
    click.echo(text)
    sys.exit(0 if response.status == 200 else 1)


def local_tls_context(environment: Mapping[str, str]) -> ssl.SSLContext | None:
    """Returns a TLS context for the local node that the environment configures, or None for plain HTTP.

    The node's certificate is not verified, since the node is on this machine whatever names the certificate
    has. The same certificate is presented as the client's. Raises ConfigError.
    """
    cert, key = environment.get("RAFTKV_TLS_CERT"), environment.get("RAFTKV_TLS_KEY")
    if environment.get("RAFTKV_OPS_LISTEN") or not cert:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    load_pair(context, "RAFTKV_TLS_CERT", Path(cert), "RAFTKV_TLS_KEY", Path(key or cert))
    return context


def local_address(environment: Mapping[str, str]) -> Address:
    """Returns the address of the local node that the environment configures. Raises ValueError."""
    text = environment.get("RAFTKV_OPS_LISTEN") or environment.get("RAFTKV_API") or "127.0.0.1:8400"
    host, port = parse_address(text)
    return _LOOPBACK_OF_WILDCARD.get(host, host), port
