"""Clients that have a token of their own."""

from dataclasses import replace

from raftkv.client import Client
from tests.contract.conftest import Node
from tests.contract.plain import Http
from tests.contract.tokens import install_token, make_token


def with_new_token(node: Node) -> Http:
    return replace(node.http, headers=tuple(install_token(make_token(("admin", b"")), node).headers.items()))


def client_with(node: Node, *grants: tuple[str, bytes]) -> Client:
    token = install_token(make_token(*grants), node)
    return Client(f"http://127.0.0.1:{node.api.port}", headers=token.headers, timeout_s=100)
