"""From Python 3.14, an annotation may name what is imported only for type checkers."""

import sys

from raftkv.embedded import Node
from raftkv.objects import Replica, SyncObjConsumer, replicated

ANNOTATION = "Missing" if sys.version_info >= (3, 14) else "'Missing'"
SOURCE = f"""
class Shop(SyncObjConsumer):
    @replicated
    def count(self, items: {ANNOTATION}):
        return len(items)
"""


def test_the_annotations_of_a_replicated_method_are_not_evaluated(tmp_path):
    names = {"SyncObjConsumer": SyncObjConsumer, "replicated": replicated, "__name__": __name__}
    exec(SOURCE, names)
    shop = names["Shop"]()
    with Node(data_dir=tmp_path) as node, Replica(node.client, "shop", {"shop": shop}):
        assert shop.count(["hat"], sync=True) == 1
