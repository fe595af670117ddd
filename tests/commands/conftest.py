from tests.embedded.conftest import client, open_node, raftkv_node, raftkv_settings

__all__ = ["client", "open_node", "raftkv_node", "raftkv_settings"]
