"""Measures the memory that an image holds."""

from raftkv.kv.history.format_6 import ItemsView
from raftkv.kv.image import Image


def kept_by(image: Image) -> int:
    """Returns how many overwritten records the image keeps in memory."""
    return sum((view._items if isinstance(view, ItemsView) else view).kept for _, view in image._views)
