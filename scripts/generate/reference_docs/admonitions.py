"""A hook for MkDocs that renders notes and warnings as admonitions.

The pages use block quotes, which are also readable in the repository. The theme would show those in gray,
making a warning less prominent than the text around it.
"""

import re

QUOTE = re.compile(r"^( *)> \*\*(Note|Warning):\*\*\s(.*(?:\n\1>.*)*)", re.MULTILINE)


def on_page_markdown(markdown: str, **_: object) -> str:
    return QUOTE.sub(_admonition, markdown)


def _admonition(quote: re.Match[str]) -> str:
    indent, kind, text = quote.groups()
    body = re.sub(r"(?m)^(?: *> ?)?", f"{indent}    ", text)
    return f"{indent}!!! {kind.lower()}\n\n{body}"
