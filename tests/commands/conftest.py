"""These tests have the same fixtures as those of embedded nodes."""

from tests.embedded.conftest import client, open_node, raftkv_node, raftkv_settings, store

__all__ = ["client", "open_node", "raftkv_node", "raftkv_settings", "store"]
