"""An entry is sealed once, after its last command."""

import ast
from pathlib import Path

from raftkv.kv import operations

SEALING = ("seal", "advance", "history", "state_hash", "state", "image", "image_of_items", "copy")


def test_no_operation_seals_the_entry_that_it_is_part_of() -> None:
    used = {
        node.attr: f"{path.name}:{node.lineno}"
        for path in Path(operations.__file__).parent.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.Attribute) and ast.unparse(node.value).endswith("machine")
    }
    assert "open_history" in used, "the search does not find the uses of the machine"
    assert not {name: place for name, place in used.items() if name in SEALING}
