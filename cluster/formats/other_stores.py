"""The records that Consul and etcd print.

consul kv export         [{"key": "db/host", "flags": 0, "value": BASE64}, …]
Consul's HTTP API        [{"Key": "db/host", "Flags": 0, "Value": BASE64 or null, "Session": …}, …]
etcdctl get -w json      {"header": {…}, "kvs": [{"key": BASE64, "value": BASE64, "lease": 7, …}, …]}
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from cluster.formats.records import Ambiguous, FormatError, Record, as_text, decode_base64, put
from raftkv.client.encoding import key_text

_ETCD_RECORD = {"key", "value", "create_revision", "mod_revision", "version", "lease"}
_CONSUL_RECORD = {"key", "value", "flags", "namespace", "partition"}
_CONSUL_API_FIELDS = {"Flags", "LockIndex", "CreateIndex", "ModifyIndex", "Session"}


def is_consul_record(document: dict[str, Any]) -> bool:
    is_from_api = "Key" in document and not _CONSUL_API_FIELDS.isdisjoint(document)
    return is_from_api or document.keys() >= {"key", "flags"}


def store_of(document: dict[str, Any]) -> str:
    if is_consul_record(document):
        return "consul"
    return "etcd" if is_etcd_record(document) else "raftkv"


def undecided_encoding(format: str) -> Ambiguous:
    return Ambiguous(
        "all values look like base64, as in a file for Consul or etcd; pass --format consul or --format etcd "
        f"to decode them, or --format {format} to store them as they are"
    )


def may_be_encoded(items: Iterable[object]) -> bool:
    """Whether what would be read as raftkv's records may be Consul's or etcd's, without the optional fields
    that identify them.

    Words such as "true" and "8080" are valid base64 too, so some value must be padded or decode to text.
    """
    has_evidence = False
    for number, item in enumerate(items):
        if not isinstance(item, dict) or (number == 0 and store_of(item) != "raftkv"):
            return False
        fields = {name.lower(): value for name, value in item.items()}
        if not fields.keys() <= _CONSUL_RECORD | _ETCD_RECORD:
            return False
        encoded = fields.get("value") or ""
        try:
            text = as_text(decode_base64(encoded, "a value"))
        except FormatError:
            return False
        # By chance, the three bytes of a short word are often UTF-8, but seldom ASCII.
        is_text = bool(text and "".join(text.split()).isprintable() and (text.isascii() or len(encoded) > 4))
        has_evidence |= is_text or encoded.endswith("=")
    return has_evidence


def consul_record(document: dict[str, Any], location: str) -> Record:
    fields = {name.lower(): value for name, value in document.items()}
    if not isinstance(fields.get("key"), str) or "value" not in fields:
        raise FormatError(f'{location} is not a Consul record with a "key" and a "value"')
    value = decode_base64(fields["value"] or "", f"the Consul value in {location}")
    return put(location, fields["key"], value)._replace(lease=fields.get("session") or None, store="Consul")


def is_etcd_record(document: dict[str, Any]) -> bool:
    """raftkv's own records have the same revision fields, but also a content type."""
    if "mod_revision" not in document or not document.keys() <= _ETCD_RECORD:
        return False
    try:
        etcd_record(document, location="")  # The location appears only in the error, which is discarded.
    except FormatError:
        return False
    return True


def etcd_record(document: dict[str, Any], location: str) -> Record:
    """etcd omits an empty value. Its HTTP gateway writes the lease as a string, and etcdctl as a number."""
    key = decode_base64(document.get("key"), f"the etcd key in {location}")
    value = decode_base64(document.get("value", ""), f"the etcd value in {location}")
    try:
        lease = int(document.get("lease", 0))
    except (TypeError, ValueError):
        raise FormatError(f"the etcd lease in {location} is not a number") from None
    return put(location, key_text(key), value)._replace(lease=f"{lease:x}" if lease else None, store="etcd")


def is_etcd_response(document: object) -> bool:
    """etcd omits `kvs` if no key matched, and people remove the header with jq."""
    if not isinstance(document, dict):
        return False
    header = document.get("header")
    if not isinstance(header, dict):
        kvs = document.get("kvs")
        has_records = isinstance(kvs, list) and kvs and isinstance(kvs[0], dict) and is_etcd_record(kvs[0])
        return bool(has_records) and document.keys() <= {"kvs", "count", "more"}
    if "kvs" in document:
        return isinstance(document["kvs"], list)
    return document.keys() <= {"header", "count"} and header.keys() >= {"cluster_id", "revision", "raft_term"}


def missing_from_etcd_response(response: dict[str, Any]) -> str | None:
    """Describes the keys or values that an option of etcdctl has left out, if any."""
    kvs, count = response.get("kvs", []), str(response.get("count", 0))
    # `int` rejects thousands of digits, and 20 are enough for any 64-bit count.
    if count.isdecimal() and int(count[:20]) > len(kvs):
        problem = f"has only {len(kvs)} of {count} keys, as with --limit or --count-only"
    elif kvs and not any(isinstance(kv, dict) and "value" in kv for kv in kvs):
        problem = "has no values, as with --keys-only"
    else:
        return None
    return f"this output of etcdctl {problem}"
