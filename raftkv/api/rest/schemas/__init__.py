"""The types of the JSON response bodies, by family of routes. Handlers build them, and `api/rest/openapi/`
derives its schemas from them.

A type's name and docstring appear in the OpenAPI document, so generated clients depend on the name. The
example of a body is assembled from the examples of its fields. An optional field without one is left out.

These modules can't use `from __future__ import annotations`, since TypedDict would not see NotRequired.
"""
