"""Renders the values of a log event, so that none can add a field or a line, or control a terminal. PURE.

Events are logged with a template, as in `log.info("job_failed job=%s error=%s", job, error)`. Values often
come from clients. They are escaped here rather than by each caller, which could forget it.

A value extends to the next `name=`, or to the end of the line. It is written as a JSON string if that rule
would misread it. Other values stay as they are, because people and programs search logs for them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence

_PLACEHOLDER = re.compile(r"""(?:(?P<name>\w+)=)?(?P<quote>["']?)%[-#0 +]*\d*(?:\.\d+)?(?P<type>[a-z])""")


def event_text(template: str, values: Sequence[object]) -> str:
    """Returns `template % values` as one line."""
    rendered = list(values)
    for index, found in zip(range(len(values)), _PLACEHOLDER.finditer(template), strict=False):
        if found["name"] and found["type"] == "s":
            text = str(values[index])
            rendered[index] = _quoted(text)[1:-1] if found["quote"] else field_text(text)
    return printable(template % tuple(rendered) if values else template)


def event_fields(template: str, values: Sequence[object]) -> dict[str, object]:
    """Returns the unescaped values by name. Those without a JSON type are converted to strings."""
    return {
        found["name"]: value if isinstance(value, str | int | float | None) else str(value)
        for found, value in zip(_PLACEHOLDER.finditer(template), values, strict=False)
        if found["name"]
    }


def field_text(value: str) -> str:
    is_plain = value.isprintable() and '"' not in value and "=" not in value.partition(" ")[2]
    return value if is_plain else _quoted(value)


def printable(text: str) -> str:
    """Replaces line breaks and other invisible characters with their JSON escapes."""
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else json.dumps(each)[1:-1] for each in text)


def _quoted(text: str) -> str:
    return printable(json.dumps(text, ensure_ascii=False))
