# SPDX-License-Identifier: Apache-2.0
"""Sends a story's text to people: by mail, and to webhooks. The calls block: they use the standard library."""

from __future__ import annotations

import http.client
import json
import smtplib
import socket
from collections.abc import Iterator
from email.message import EmailMessage
from email.utils import formatdate, make_msgid
from urllib.parse import urlsplit

from farmd.base.errors import FarmError, PeerError, reason
from farmd.base.net import tls
from farmd.config.farm.values import Notify
from farmd.config.text_file import decode_anyhow
from farmd.model.storydata import StoryData

_PATIENCE_S = 10.0
_TLS_FROM_THE_START = 465


def send(notify: Notify, farm: str, story: StoryData) -> Iterator[FarmError]:
    """Send `story` to everybody in `notify`, and yield what failed. The others get it all the same."""
    if notify.mail:
        try:
            _mail(notify, farm, story)
        except (OSError, smtplib.SMTPException, FarmError) as error:
            cause = f"the mail could not be sent: {_reason(error)}"
            yield PeerError(f"mail server {notify.smtp}", cause, "Look at `smtp` in the table [notify] of farm.toml")
    for url in notify.webhooks:
        host = urlsplit(url).netloc.rpartition("@")[2]  # The rest of a webhook's URL is a secret.
        try:
            _post(url, farm, story)
        except (OSError, http.client.HTTPException, FarmError) as error:
            cause = f"it did not take the message: {_reason(error)}"
            yield PeerError(f"webhook {host}", cause, "Look at `webhooks` in the table [notify] of farm.toml")


def _mail(notify: Notify, farm: str, story: StoryData) -> None:
    message = EmailMessage()
    message["Subject"] = f"[{farm}] {' '.join(story['text'].split()).split('. ')[0].rstrip('.')}"[:200]
    message["From"] = notify.sender or f"farmd@{socket.getfqdn()}"
    message["To"] = ", ".join(notify.mail)
    message["Date"], message["Message-ID"] = formatdate(), make_msgid(domain="farmd.invalid")
    message["Auto-Submitted"] = "auto-generated"
    more = f"The whole story: farmctl story {story['id']}\n" if story["id"] else ""  # A test has no story.
    more += "".join(f"What to do: farmctl help {code}\n" for code in story.get("codes", ()))
    message.set_content(f"{story['text']}\n\n{story['at']}\n{more}")
    host, port = notify.smtp
    # Without a password, act as mail servers do among themselves: an unchecked certificate is better than no TLS.
    secure = tls.public() if notify.user else tls.unchecked()
    connected: smtplib.SMTP
    if port == _TLS_FROM_THE_START:
        connected = smtplib.SMTP_SSL(host, port, timeout=_PATIENCE_S, context=secure)
    else:
        connected = smtplib.SMTP(host, port, timeout=_PATIENCE_S)
    with connected as server:
        server.ehlo()
        if port != _TLS_FROM_THE_START and (notify.user or server.has_extn("starttls")):
            server.starttls(context=secure)
        if notify.user and notify.password_file is not None:
            server.login(notify.user, decode_anyhow(notify.password_file.read_bytes()).strip())
        server.send_message(message)


def _post(url: str, farm: str, story: StoryData) -> None:
    parts = urlsplit(url)
    kind = http.client.HTTPSConnection if parts.scheme == "https" else http.client.HTTPConnection
    connection = kind(parts.hostname or "", parts.port, timeout=_PATIENCE_S)
    body = {"text": f"{farm}: {story['text']}", "story": {key: value for key, value in story.items() if key != "rows"}}
    try:
        path = parts.path + (f"?{parts.query}" if parts.query else "")
        connection.request("POST", path or "/", json.dumps(body).encode(), {"Content-Type": "application/json"})
        answer = connection.getresponse()
        answer.read()
        if not 200 <= answer.status < 300:
            raise PeerError("webhook", f"status {answer.status}", "")
    finally:
        connection.close()


def _reason(error: Exception) -> str:
    return error.cause if isinstance(error, FarmError) else reason(error)
