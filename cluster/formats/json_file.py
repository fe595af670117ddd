"""JSON documents: a nested object, an array of records, or the output of Consul or etcdctl.

The document's shape decides how it is read. Responses of etcdctl are recognized by their header. A single
object is a tree of keys (`nested.py`), unless it is one record of an export. Anything else is a sequence of
records, which are read like the lines of NDJSON. Numbers are never converted, so `1.10` keeps its spelling.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator, Sequence

from cluster.formats import ndjson, other_stores
from cluster.formats.nested import flatten, nest
from cluster.formats.records import Ambiguous, Entry, Excerpt, FormatError, Record, Report, decode_base64
from cluster.formats.value_types import BINARY, Tree, Unquoted, compact_json
from raftkv.system.text_files import strip_json_comments

_NOT_WHITESPACE = re.compile(r"\S")
_SURROGATE = re.compile("[\ud800-\udfff]")


def read(text: str, report: Report, requested: str | None = None) -> Iterator[Record]:
    """Reads the records of a JSON text. Raises FormatError.

    `requested` is the user's `--format`, if any: "json", "consul" or "etcd". The last two name the product
    that wrote the records. Otherwise the records' fields reveal it.
    """
    documents = list(_parse(strip_json_comments(text)))
    if all(map(other_stores.is_etcd_response, documents)):
        # With `--format etcd`, the user vouches for output that seems to lack keys or values.
        records = list(_etcd_records(documents, report, accept_incomplete=requested == "etcd"))
        return read_records(records, "etcd", report)
    match documents:
        case [dict() as tree] if requested in (None, "json") and not _is_exported_record(tree):
            if requested is None and ndjson.is_record(tree):
                raise Ambiguous(
                    "this is either one record or a document with a key for each field; put a record on a "
                    "single line, or pass --format json for a document"
                )
            if requested is None and tree.keys() >= {"revision", "items", "next_cursor"}:
                raise Ambiguous(
                    "this is a page of GET /v1/kv; import the output of GET /v1/export instead, or pass "
                    "--format json for a document"
                )
            return flatten(tree)
    items: list[Tree] = []
    for document in documents:
        items += document if isinstance(document, list) else [document]
    if requested is None and other_stores.may_be_encoded(items):
        raise other_stores.undecided_encoding("json")
    return read_records(items, requested, report)


def read_records(items: Sequence[Tree], requested: str | None, report: Report) -> Iterator[Record]:
    """Reads a list whose items are what NDJSON has on each line. Values may also be numbers or booleans."""
    parser = ndjson.Parser(requested, report)
    for number, item in enumerate(items, 1):
        if isinstance(item, dict):
            item = {
                name: str(member) if _needs_quotes(name, member) else member for name, member in item.items()
            }
        record = parser.parse(compact_json(item).encode(errors="surrogatepass"), f"item {number}")
        if record is not None:
            yield record
    parser.finish()


def write(entries: Sequence[Entry]) -> str:
    """Keys that are not UTF-8 contain surrogates, which a file can hold only as escapes."""
    return _SURROGATE.sub(lambda match: f"\\u{ord(match[0]):04x}", _indented(nest(entries), "\n")) + "\n"


def _indented(tree: Tree, margin: str) -> str:
    """Like `json.dumps(indent=2)`, which can't keep the spelling of a number."""
    inner = margin + "  "
    match tree:
        case bytes():
            return _indented({BINARY: base64.b64encode(tree).decode()}, margin)
        case dict() if tree:
            members = (f"{compact_json(name)}: {_indented(child, inner)}" for name, child in tree.items())
            return "{" + inner + f",{inner}".join(members) + margin + "}"
        case list() if tree:
            return "[" + inner + f",{inner}".join(_indented(child, inner) for child in tree) + margin + "]"
    return compact_json(tree)


def _needs_quotes(name: str, value: Tree) -> bool:
    """Whether a record has a number or a boolean where NDJSON demands text."""
    return name in ("key", "value") and isinstance(value, Unquoted)


def _is_exported_record(tree: dict[str, Tree]) -> bool:
    return not tree.keys().isdisjoint(("key", "key_base64")) and isinstance(
        tree.get("mod_revision"), Unquoted
    )


def _etcd_records(responses: list[Tree], report: Report, *, accept_incomplete: bool) -> Iterator[Tree]:
    for response in responses:
        assert isinstance(response, dict)
        if problem := other_stores.missing_from_etcd_response(response):
            if not accept_incomplete:
                raise FormatError(f"{problem}; to import it anyway, pass --format etcd")
            report(Excerpt(problem))
        kvs = response.get("kvs")
        yield from kvs if isinstance(kvs, list) else ()


def _parse(text: str) -> Iterator[Tree]:
    """Yields each document. There can be several in a row, as jq prints them."""
    decoder = json.JSONDecoder(
        object_pairs_hook=_object, parse_int=Unquoted, parse_float=Unquoted, parse_constant=Unquoted
    )
    position = _skip_whitespace(text, 0)
    while position < len(text):
        try:
            document, end = decoder.raw_decode(text, position)
        except json.JSONDecodeError as error:
            truncated = error.pos >= len(text.rstrip()) or error.msg.startswith("Unterminated")
            cause = "the file is truncated" if truncated else error.msg.removesuffix(" at")
            raise FormatError(f"line {error.lineno}, column {error.colno} is not JSON: {cause}") from None
        yield document if isinstance(document, dict) else _as_tree(document)
        position = _skip_whitespace(text, end)


def _skip_whitespace(text: str, position: int) -> int:
    found = _NOT_WHITESPACE.search(text, position)
    return len(text) if found is None else found.start()


def _object(pairs: list[tuple[str, Tree]]) -> Tree:
    members: dict[str, Tree] = {}
    for name, value in pairs:
        if name in members:
            raise FormatError(f"a JSON object has the duplicate name {name!r}; remove one")
        members[name] = _as_tree(value)
    return members


def _as_tree(value: Tree | bool) -> Tree:
    """Converts what the decoder has no hook for: booleans, and the objects that stand for bytes."""
    match value:
        case bool():
            return Unquoted(json.dumps(value))
        case list():
            return [_as_tree(element) for element in value]
        case dict() if value.keys() == {BINARY}:
            return decode_base64(value[BINARY], f'the value of "{BINARY}"')
    return value
