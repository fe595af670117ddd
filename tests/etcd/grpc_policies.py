"""Settings for the tests of gRPC clients' retries."""

from __future__ import annotations

import re
from pathlib import Path

from raftkv.api.etcd import messages_pb2 as pb

MANUAL = Path(__file__).parents[2] / "docs/etcd/compatibility.md"
(SERVICE_CONFIG,) = re.findall(r"```json\n(\{\s+\"loadBalancingConfig.*?)```", MANUAL.read_text(), re.DOTALL)
(_ALL_CALLS,) = re.findall(r'`("name": .*?)`', MANUAL.read_text())
RETRYING_WRITES = re.sub(r'"name": \[.*\]', _ALL_CALLS, SERVICE_CONFIG)

QUORUM = pb.HealthCheckRequest(service="quorum").SerializeToString()
