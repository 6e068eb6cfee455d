# SPDX-License-Identifier: Apache-2.0
"""The template `kubernetes-api`, with a stand-in for the API server: TLS, and `/readyz`."""

from __future__ import annotations

import sys

import pytest

from farmd.lab import netns
from tests.lab.conftest import MakeFarm
from tests.lab.floating import FLOATING, NODES, described_on_failure, farmctl_on, shell
from tests.lab.traffic import curl

pytestmark = [pytest.mark.root, pytest.mark.lab]

STAND_IN = """
import http.server, os, socketserver, ssl, sys
folder, node = sys.argv[1:]
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(500 if self.path == "/readyz" and os.path.exists(f"{folder}/unready-{node}") else 200)
        self.send_header("Content-Length", len(node))
        self.end_headers()
        self.wfile.write(node.encode())
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(f"{folder}/api.crt", f"{folder}/api.key")
server = socketserver.ThreadingTCPServer(("", 6443), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
"""


def test_every_node_reaches_a_ready_api_server_at_the_vip(make_farm: MakeFarm) -> None:
    farm = make_farm(clients=1, console=True)
    folder = farm.lab.plan.directory
    key = f"-newkey ed25519 -nodes -keyout {folder}/api.key"
    shell(farm, "client1", f"openssl req -x509 -subj /CN=api {key} -out {folder}/api.crt")

    def start(node: str) -> None:
        command = [sys.executable, "-c", STAND_IN, str(folder), node]
        netns.start_detached(farm.lab.plan.host(node).namespace, command, log=folder / f"api-{node}.log")

    def reached() -> set[str]:
        return {curl(farm, host, f"https://{FLOATING}:6443/", "-km", "2")[1] for host in ("client1", *NODES)}

    with described_on_failure(farm):
        added = farmctl_on(farm, "node1", "module", "add", "kubernetes-api", "--vip", FLOATING, "--yes")
        assert added.returncode == 0, added.stderr
        start("node2")
        farm.wait("all reach the first server", lambda: reached() == {"node2"})
        start("node3")
        (folder / "unready-node2").touch()
        farm.wait("all reach the ready one", lambda: reached() == {"node3"})
