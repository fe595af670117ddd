"""Tables and lists in Markdown."""

from __future__ import annotations

from collections.abc import Iterable


def table(head: tuple[str, ...], rows: Iterable[Iterable[object]]) -> str:
    lines = ["| " + " | ".join(name[:1].upper() + name[1:] for name in head) + " |", "|" + "---|" * len(head)]
    for row in rows:
        lines.append(
            "| " + " | ".join(str(cell).replace("|", "\\|").replace("\n", " ") for cell in row) + " |"
        )
    return "\n".join(lines)


def definition(name: str, notes: Iterable[str], text: str) -> str:
    """Returns an item of a list, such as "- `ttl` (string, required): Time to live."."""
    noted = ", ".join(notes)
    head = f"- `{name}` ({noted})" if noted else f"- `{name}`"
    return f"{head}: {' '.join(text.split())}" if text else head


def code_spans(names: Iterable[object]) -> str:
    return ", ".join(f"`{name}`" for name in names)
