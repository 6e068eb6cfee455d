# SPDX-License-Identifier: Apache-2.0
"""Messages that a mail server or a webhook would lose without a word."""

import base64
import socketserver
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler

import pytest

from farmd.config.farm.values import Notify
from farmd.stories.notice import send, webhook_body

STORY = {"id": "node1-7", "at": "2026-12-17T03:12:07.000Z", "text": "web moved.", "rows": []}


@contextmanager
def serving(handler):
    with socketserver.TCPServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.handle_request, daemon=True)
        thread.start()
        yield server.server_address
        thread.join(20)


class Mail(socketserver.StreamRequestHandler):
    def handle(self):
        self.wfile.write(b"220 mail\r\n")
        for line in self.rfile:
            if line.upper().startswith(b"DATA"):
                self.wfile.write(b"354 go on\r\n")
                list(iter(self.rfile.readline, b".\r\n"))
            code = b"550" if b"pager" in line else b"221" if line.upper().startswith(b"QUIT") else b"250"
            self.wfile.write(code + b" so be it\r\n")


class Hook(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        is_known = self.headers["Authorization"] == f"Basic {base64.b64encode(b'ada:p@ss').decode()}"
        self.send_response(200 if is_known else 401)
        self.end_headers()


def test_a_recipient_that_is_refused_among_others_is_named() -> None:
    with serving(Mail) as server:
        notify = Notify(("ops@example.com", "pager@example.com"), server, "farmd@example.com")
        (failure,) = send(notify, "shop", STORY)

    assert failure.finding == "mail-recipients-refused"
    assert failure.values["recipients"] == ["pager@example.com (550 so be it)"]


def test_the_login_in_a_webhooks_url_is_sent() -> None:
    with serving(Hook) as (host, port):
        assert list(send(Notify(webhooks=(f"http://ada:p%40ss@{host}:{port}/hook",)), "shop", STORY)) == []


@pytest.mark.parametrize("url", ["http://ada:secret/x@127.0.0.1/hook", "http://[::1/secret"])
def test_a_malformed_url_is_reported_without_its_secret(url) -> None:
    (failure,) = send(Notify(webhooks=(url,)), "shop", STORY)

    assert failure.finding == "webhook-failed"
    assert "secret" not in str(failure)


def test_only_a_workflow_of_teams_gets_a_card() -> None:
    plain = webhook_body("chat.example.com", "shop", STORY)
    teams = webhook_body("default1.2.environment.api.powerplatform.com", "shop", STORY)

    assert plain.keys() == {"text", "story"}
    assert teams.items() >= plain.items()
    assert (teams["type"], teams["attachments"][0]["content"]["type"]) == ("message", "AdaptiveCard")
    assert "shop: web moved." in str(teams["attachments"])
