"""The baseline: a replicated dictionary behind a plain HTTP server, modeled on PySyncObj's key-value example.
It is for comparison only: nothing is fsynced, so it can lose acknowledged writes.

    python -m loadtest.bench.plain_pysyncobj HTTP_PORT RAFT_ADDRESS JOURNAL [PARTNER_ADDRESS …]

It serves GET and POST of /KEY, with one thread per connection. A POST returns once PySyncObj has applied the
command. The library is unmodified, with its own journal, thread and timers.
"""

from __future__ import annotations

import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from pysyncobj import SyncObj, SyncObjConf, replicated


class Storage(SyncObj):  # type: ignore[misc]
    def __init__(self, address: str, partners: list[str], journal: str) -> None:
        super().__init__(address, partners, SyncObjConf(journalFile=journal))
        self.data: dict[str, bytes] = {}

    @replicated  # type: ignore[untyped-decorator]
    def put(self, key: str, value: bytes) -> None:
        self.data[key] = value


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    wbufsize = -1  # one write per response; unbuffered, headers and body are two packets
    storage: Storage

    def do_GET(self) -> None:
        if self.path == "/leader":
            leader = self.storage._getLeader()
            return self.respond(200, b"yes" if leader == self.storage.selfNode else b"no")
        value = self.storage.data.get(self.path[1:])
        return self.respond(404, b"") if value is None else self.respond(200, value)

    def do_POST(self) -> None:
        value = self.rfile.read(int(self.headers["Content-Length"]))
        try:
            self.storage.put(self.path[1:], value, sync=True, timeout=5)
        except Exception:  # noqa: BLE001  # PySyncObj raises plain Exception
            return self.respond(503, b"")
        return self.respond(200, b"")

    def respond(self, status: int, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 1024


def main() -> None:
    port, address, journal, *partners = sys.argv[1:]
    Handler.storage = Storage(address, partners, journal)
    Server(("127.0.0.1", int(port)), Handler).serve_forever()


if __name__ == "__main__":
    main()
