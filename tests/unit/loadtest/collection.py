"""The requests of the Postman collection."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).parents[3] / "loadtest" / "postman"
COLLECTION = json.loads((FOLDER / "raftkv.postman_collection.json").read_text())


def requests(folder: dict[str, Any] = COLLECTION) -> Iterator[dict[str, Any]]:
    for item in folder["item"]:
        if "item" in item:
            yield from requests(item)
        else:
            yield item


ALL = list(requests())
