"""Sizes at which a table splits its blocks early."""

from __future__ import annotations

SIZES = ("BLOCK_KEYS_MAX", "_BLOCK_KEYS_HALF", "_BLOCK_KEYS_LOW", "_BLOCK_KEYS_LOADED")

SMALL_SIZES = dict(zip(SIZES, (8, 4, 2, 6), strict=True))
