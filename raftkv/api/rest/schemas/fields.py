"""The annotations and the types of fields that several modules of response types share."""

from typing import Annotated, TypedDict

from msgspec import Meta


def doc(description: str, *examples: object) -> Meta:
    return Meta(description=description, examples=list(examples) or None)


def example(value: object) -> Meta:
    return Meta(examples=[value])


Count = Annotated[int, Meta(ge=0)]
Revision = Annotated[Count, example(57)]
Time = Annotated[str, Meta(extra_json_schema={"format": "date-time"}), example("2026-11-23T17:58:22.430Z")]
Base64 = Annotated[str, Meta(extra_json_schema={"contentEncoding": "base64"})]
Cursor = Annotated[str | None, doc("Cursor for the next page, or null on the last page.", None)]
ClusterId = Annotated[str, example("2f5d1edc0f5be9a6f8b7b0ce59a1dc6e")]


class AtRevision(TypedDict):
    revision: Revision
