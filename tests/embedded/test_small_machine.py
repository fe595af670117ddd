"""A node derives its limits from the memory of its machine."""

from pathlib import Path
from urllib.parse import urlsplit

import pytest

from raftkv.embedded import Node, settings
from tests.contract.plain import Http

VALUE = bytes(1 << 20)


@pytest.mark.parametrize(("idempotency_bytes_max", "status"), [(None, 200), ("10MiB", 507)])
async def test_only_a_setting_lowers_the_budget_of_long_lived_keys(
    monkeypatch, tmp_path: Path, idempotency_bytes_max: str | None, status: int
) -> None:
    monkeypatch.setattr(settings, "memory_limit", lambda: 256 << 20)
    async with Node(data_dir=tmp_path, idempotency_bytes_max=idempotency_bytes_max) as node:
        http = Http("127.0.0.1", urlsplit(node.url).port)
        limits = {each["name"]: each["value"] for each in (await http("GET", "/v1/limits")).json["limits"]}
        assert limits["idempotency_bytes_max"] == 10 << 20
        await http("PUT", "/v1/kv/a", VALUE)
        for number in range(12):  # Each outcome holds the previous value.
            headers = {"Idempotency-Key": f"key-{number}"}
            response = await http("PUT", "/v1/kv/a?prev=true&idempotency_ttl=1d", VALUE, headers)
    assert response.status == status
