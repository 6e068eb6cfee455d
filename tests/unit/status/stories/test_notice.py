# SPDX-License-Identifier: Apache-2.0
"""Messages that a mail server or a webhook would lose without a word."""

import base64
import socketserver
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler

import pytest

from farmd.base.findings.catalogue.other_systems import MAIL_NOT_SENT, RECIPIENTS_REFUSED, WEBHOOK_FAILED
from farmd.config.farm.values import Notify
from farmd.model.storydata import with_sentences
from farmd.status.stories.notice import send, webhook_body
from tests.raising import assert_kind

STORY = with_sentences({"id": "node1-7", "at": "2026-12-17T03:12:07.000Z", "rows": []}, ["web moved", "Well again"])


@contextmanager
def serving(handler, heard=None):
    """The address of a server for one client. What that sends is added to `heard`."""
    with socketserver.TCPServer(("127.0.0.1", 0), handler) as server:
        server.heard = [] if heard is None else heard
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
                self.server.heard.extend(iter(self.rfile.readline, b".\r\n"))
            code = b"550" if b"pager" in line else b"221" if line.upper().startswith(b"QUIT") else b"250"
            self.wfile.write(code + b" so be it\r\n")


class Hook(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.heard += [self.raw_requestline, self.rfile.read(int(self.headers["Content-Length"]))]
        is_known = self.headers["Authorization"] == f"Basic {base64.b64encode(b'ada:p@ss').decode()}"
        self.send_response(204 if self.path.endswith("?key=1") else 200 if is_known else 401)
        self.end_headers()


def test_a_recipient_that_is_refused_among_others_is_named() -> None:
    with serving(Mail) as server:
        notify = Notify(("ops@example.com", "pager@example.com"), server, "farmd@example.com")
        (failure,) = send(notify, "shop", STORY)

    assert_kind(failure, RECIPIENTS_REFUSED, recipients=["pager@example.com (550 so be it)"])


def test_a_webhook_that_answers_with_an_error_is_reported() -> None:
    with serving(Hook) as (host, port):
        (failure,) = send(Notify(webhooks=(f"http://{host}:{port}/hook",)), "shop", STORY)

    assert_kind(failure, WEBHOOK_FAILED, cause="status 401")


def test_the_login_in_a_webhooks_url_is_sent() -> None:
    with serving(Hook) as (host, port):
        assert list(send(Notify(webhooks=(f"http://ada:p%40ss@{host}:{port}/hook",)), "shop", STORY)) == []


@pytest.mark.parametrize("url", ["http://ada:secret/x@127.0.0.1/hook", "http://[::1/secret"])
def test_a_malformed_url_is_reported_without_its_secret(url) -> None:
    (failure,) = send(Notify(webhooks=(url,)), "shop", STORY)

    assert_kind(failure, WEBHOOK_FAILED)
    assert "secret" not in str(failure)


def test_only_a_workflow_of_teams_gets_a_card() -> None:
    plain = webhook_body("chat.example.com", "shop", STORY)
    teams = webhook_body("default1.2.environment.api.powerplatform.com", "shop", STORY)

    assert plain.keys() == {"text", "story"}
    assert teams.items() >= plain.items()
    assert (teams["type"], teams["attachments"][0]["content"]["type"]) == ("message", "AdaptiveCard")
    assert "shop: web moved." in str(teams["attachments"])


def test_mail_and_webhook_say_the_same_and_one_failure_keeps_nobody_from_the_rest() -> None:
    mails, posts = [], []
    with serving(Mail, mails) as smtp, serving(Hook, posts) as (host, port):
        webhooks = ("http://127.0.0.1:1/secret", f"http://{host}:{port}/hook?key=1")
        notify = Notify(mail=("ops@example.com",), smtp=smtp, webhooks=webhooks)
        failed = [str(error) for error in send(notify, "shop", STORY)]

    assert b"Subject: [shop] web moved\r\n" in mails
    assert b"web moved. Well again.\r\n" in mails
    assert posts[0] == b"POST /hook?key=1 HTTP/1.1\r\n"
    assert b'"text": "shop: web moved. Well again."' in posts[-1]
    assert len(failed) == 1
    assert "secret" not in failed[0]


def test_a_cause_of_several_lines_is_no_header_of_the_mail() -> None:
    """A script's last words stand in the story."""
    notify = Notify(mail=("ops@example.com",), smtp=("127.0.0.1", 1), webhooks=())
    story = with_sentences(STORY, ["web moved because: no\r\nBcc: evil@example.com"])

    (failure,) = send(notify, "shop", story)

    assert_kind(failure, MAIL_NOT_SENT, cause="Connection refused")
