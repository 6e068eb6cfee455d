# SPDX-License-Identifier: Apache-2.0
"""A stand-in for the part of Hetzner Cloud's API that moves floating IPs. It can be slow, refuse, and act late."""

from __future__ import annotations

import json
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from socketserver import TCPServer, ThreadingMixIn
from urllib.parse import parse_qs, urlsplit

TOKEN, READ_ONLY = "w" * 32 + "Write0" * 5, "r" * 64
SERVERS = {"node1": 41, "node2": 42, "node3": 43}
CODES = {
    401: "unauthorized",
    403: "token_readonly",
    404: "not_found",
    409: "conflict",
    423: "locked",
    429: "rate_limit_exceeded",
    503: "unavailable",
}


class HetznerApi(ThreadingMixIn, HTTPServer):
    """Its floating IPs have the ids 1, 2, ..., and one page each. `route` is told of each assignment."""

    daemon_threads = True

    def __init__(self, host: str, *ips: str, route: Callable[[str, str], None] = lambda *_: None) -> None:
        super().__init__((host, 0), _Handler)
        self.endpoint = f"http://{host}:{self.server_address[1]}/v1"
        self.ips = [{"id": i, "ip": ip, "server": None, "blocked": False} for i, ip in enumerate(ips, 1)]
        self.requests: list[tuple[str, str]] = []
        self.refusals: deque[int] = deque()
        """The statuses of the next assignments."""
        self.down = 0
        """The status of every answer."""
        self.slow_s, self.limit, self.action_error = 0.0, 3600, ""
        self.late_for, self.is_holding, self.go_on = "", threading.Event(), threading.Event()
        """An assignment to the server `late_for` is carried out, and answered, only after `go_on`."""
        self._route, self._actions, self._lock = route, [], threading.Lock()

    def server_bind(self) -> None:
        TCPServer.server_bind(self)  # HTTPServer would ask DNS for its own name.

    def __enter__(self) -> HetznerApi:
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.go_on.set()
        self.shutdown()
        self.server_close()

    def holder(self, ip_id: int = 1) -> str:
        return next((name for name, number in SERVERS.items() if number == self.ips[ip_id - 1]["server"]), "")

    def assign(self, node: str, ip_id: int = 1) -> None:
        with self._lock:
            self._route(self.ips[ip_id - 1]["ip"], node)
            self.ips[ip_id - 1]["server"] = SERVERS[node]

    def answer(self, method: str, target: str, token: str, body: dict) -> tuple[int, dict]:
        url = urlsplit(target)
        query = {name: values[0] for name, values in parse_qs(url.query).items()}
        self.requests.append((method, url.path))
        time.sleep(self.slow_s)
        if self.down or token not in (TOKEN, READ_ONLY):
            return self.down or 401, {}
        if token == READ_ONLY and method != "GET":
            return 403, {}
        match method, url.path.split("/")[1:]:
            case "GET", ["v1", "servers"]:
                return 200, {"servers": [{"id": SERVERS[one], "name": one} for one in SERVERS if one == query["name"]]}
            case "GET", ["v1", "floating_ips"]:
                page = int(query.get("page", 1))
                pages = {"page": page, "per_page": 1, "next_page": page + 1 if page < len(self.ips) else None}
                return 200, {"floating_ips": self.ips[page - 1 : page], "meta": {"pagination": pages}}
            case "GET" | "PUT", ["v1", "floating_ips", number] if int(number) <= len(self.ips):
                assert not body, "an update that changes something"
                return 200, {"floating_ip": self.ips[int(number) - 1]}
            case "POST", ["v1", "floating_ips", number, "actions", "assign"]:
                return (self.refusals.popleft(), {}) if self.refusals else self._begin(int(number), body["server"])
            case "GET", ["v1", "actions", number]:
                return 200, {"action": self._actions[int(number) - 1]}
        return 404, {}

    def _begin(self, ip_id: int, server: int) -> tuple[int, dict]:
        node = next(name for name, number in SERVERS.items() if number == server)
        if node == self.late_for:
            self.is_holding.set()
            self.go_on.wait()
        error = {"code": "action_failed", "message": self.action_error} if self.action_error else None
        if not error:
            self.assign(node, ip_id)
        with self._lock:
            action = {"id": len(self._actions) + 1, "command": "assign_floating_ip", "status": "running", "error": None}
            self._actions.append(action | {"status": "error" if error else "success", "error": error})
        return 201, {"action": action}


class _Handler(BaseHTTPRequestHandler):
    def _serve(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        token = self.headers.get("Authorization", "").removeprefix("Bearer ")
        status, answer = self.server.answer(self.command, self.path, token, body)
        data = json.dumps(answer or {"error": {"code": CODES[status], "message": "no", "details": None}}).encode()
        with suppress(OSError):  # The caller has been killed.
            self.send_response(status)
            self.send_header("RateLimit-Limit", str(self.server.limit))
            self.send_header("RateLimit-Remaining", "0" if status == 429 else "1000")
            self.send_header("RateLimit-Reset", str(int(time.time()) + 3600))
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

    do_GET = do_PUT = do_POST = _serve  # noqa: N815

    def log_message(self, *_: object) -> None:
        pass
