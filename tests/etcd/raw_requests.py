"""Draws requests as bytes, in the forms that hand-written and careless clients send."""

from __future__ import annotations

import base64
import json
from random import Random
from typing import Any, NamedTuple

from google.protobuf.message import Message

from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.encoding import field as length_delimited
from tests.etcd.comparison import HUGE, PATHS, Requests

NOT_BASE64 = (
    *("{}", "hello world!", "some text", "a", "=", "YQ==YQ==", "b'YQ=='", "/my-app/", "YQ%3D%3D", "ä"),
    *("YQ=", "YQ===", "YWJj=", " YQ==", "YWJj ZA==", '"YQ=="', "YWJj\0", "-/8="),
)
NOT_INTEGERS = ("1.5", '"x"', '""', "true", "[1]", "{}", "1e30", str(1 << 64), '"NaN"', "0x1")
UNKNOWN_MEMBERS = ('"x":1', '"x":{"key":[null,1e99]}', '"x":1,"x":2', '"":""', '"no_such":"\\u00e4"')
CONTENT_TYPES = ("application/json", "text/plain", "application/x-www-form-urlencoded", "json", "")
HEADERS = (
    ("Accept", "text/html"),
    ("Accept-Encoding", "gzip"),
    ("Grpc-Metadata-Client-Api-Version", "3.5"),
    ("Grpc-Metadata-Hasleader", "true"),
    ("grpc-metadata-hasleader", "false"),
    ("Grpc-Metadata-Trace-Bin", "AAE="),
    ("Grpc-Timeout", "50S"),
    ("Grpc-Timeout", "2H"),
    ("Traceparent", "none"),
    ("X-Forwarded-For", "192.0.2.1"),
)
METADATA = (
    ("client-api-version", "3.5"),
    ("hasleader", "true"),
    ("hasleader", "false"),
    ("trace-bin", b"\0\xff"),
    ("traceparent", "none"),
)


class Raw(NamedTuple):
    """`meant` is the request that `body` spells, unless the body is damaged."""

    meant: Message
    path: str
    body: bytes
    headers: tuple[tuple[str, Any], ...] = ()

    @property
    def is_json(self) -> bool:
        return self.path.split("/")[1] in ("v3", "v3beta")


class RawRequests(Requests):
    """With `newest`, it also draws forms that etcd 3.4 rejects or reads differently."""

    def __init__(self, random: Random, *, newest: bool) -> None:
        super().__init__(random)
        self._newest = newest

    def past(self) -> int:
        return self._random.choice((-1, -HUGE, HUGE)) if self._sometimes(0.05) else super().past()

    def raw(self) -> Raw:
        _, message, _ = self.draw()
        return self._in_json(message) if self._sometimes(0.6) else self._in_protobuf(message)

    def _sometimes(self, probability: float) -> bool:
        return self._random.random() < probability

    def _in_protobuf(self, message: Message) -> Raw:
        random, body = self._random, message.SerializeToString()
        if self.rarely():
            body += length_delimited(b"\xfa\x07", b"a field of a later release")
        if self.rarely() and isinstance(message, etcd.PutRequest | etcd.RangeRequest) and message.key:
            body = length_delimited(b"\x0a", b"the last key counts") + body
        if self._sometimes(0.02):
            body += b"\x0a\x7f"  # a field that is cut off
        return Raw(
            message, PATHS[type(message)][0], body, tuple(random.choices(METADATA, k=random.randrange(3)))
        )

    def _in_json(self, message: Message) -> Raw:
        random, path, text = self._random, PATHS[type(message)][1], self._object(message)
        if self.rarely():
            path = path.replace("/v3/", "/v3beta/")
        if self.rarely():
            path += random.choice(("?", "?_=1700000000", "?key=YQ&pretty"))
        if self._sometimes(0.02):
            text = random.choice((text[:-1], f"[{text}]", f"\ufeff{text}", f"{text[:-1]},}}"))
        elif self.rarely():
            text = random.choice(("", " \r\n\t")) + text + random.choice(("\n", "\0", "}", ";x", text))
        headers = (
            ("Content-Type", random.choice(CONTENT_TYPES)),
            *random.sample(HEADERS, random.randrange(3)),
        )
        return Raw(message, path, text.encode(), headers)

    def _object(self, message: Message) -> str:
        random, members = self._random, []
        present = {field.name for field, _ in message.ListFields()}
        for field in message.DESCRIPTOR.fields:
            name, value = random.choice((field.name, field.json_name)), getattr(message, field.name)
            if field.name in present or (not field.has_presence and self._sometimes(0.1)):
                elements = [self._value(field, each) for each in (value if field.is_repeated else [value])]
                members.append(f'"{name}": ' + ("[%s]" if field.is_repeated else "%s") % ",".join(elements))
            elif self._sometimes(0.05) and (self._newest or not field.has_presence):
                members.append(f'"{name}":null')
        if self.rarely():
            members.append(random.choice(UNKNOWN_MEMBERS))
        random.shuffle(members)
        return "{" + random.choice((",", " ,\n")).join(members) + "}"

    def _value(self, field: Any, value: Any) -> str:
        if isinstance(value, Message):
            return self._object(value)
        if isinstance(value, bool):
            usual, newer, wrong = [json.dumps(value)], [], ["1", "True", '"yes"']
        elif isinstance(value, bytes):
            text = base64.b64encode(value).decode()
            usual = [json.dumps(text), json.dumps(text).replace("/", "\\/").replace("=", "\\u003d")]
            newer = [json.dumps(text.rstrip("=")), json.dumps(base64.urlsafe_b64encode(value).decode())]
            wrong = [*map(json.dumps, NOT_BASE64), "5", "{}", "true"]
        elif field.enum_type is not None:
            usual = [str(value), json.dumps(field.enum_type.values_by_number[value].name)]
            newer, wrong = [f"{value}.0", *(['"NO_SUCH"'] if not value else [])], ["true", "0.5", "[]"]
        else:
            usual, wrong = [str(value), f'"{value}"'], list(NOT_INTEGERS)
            newer = [f"{value}.0", f"{value}e+0", f'"{value}.00"']
        if self._sometimes(0.01):
            return self._random.choice(wrong)
        return self._random.choice(usual + newer * self._newest)
