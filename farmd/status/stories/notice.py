# SPDX-License-Identifier: Apache-2.0
"""Sends a story's text to people: by mail, and to webhooks. The calls block: they use the standard library."""

from __future__ import annotations

import base64
import json
import re
import smtplib
import socket
from collections.abc import Iterator
from email.message import EmailMessage
from email.utils import formatdate, make_msgid
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit

from farmd.base.errors import FarmError, reason
from farmd.base.findings.catalogue.other_systems import MAIL_NOT_SENT, RECIPIENTS_REFUSED, WEBHOOK_FAILED
from farmd.base.net import tls
from farmd.base.net.blocking_http import HttpEndpoint
from farmd.base.privacy import hide_private
from farmd.config.farm.values import Notify
from farmd.config.text_file import decode_anyhow
from farmd.model.storydata import StoryData

_PATIENCE_S = 10.0
_TLS_FROM_THE_START = 465
_WORKFLOW_HOSTS = (".logic.azure.com", ".logic.azure.us", ".api.powerplatform.com")
"""Where the workflows of Microsoft Teams have their webhooks. They answer with success, and fail without a card."""


def send(notify: Notify, farm: str, story: StoryData) -> Iterator[FarmError]:
    """Send `story` to all mail addresses and webhooks in `notify`, and yield an error for each failure.

    `farm` is the cluster's name. Private parts of the text are hidden. One failure does not keep the others from
    getting it, and nothing is sent unless the result is iterated.
    """
    story = hide_private(story)
    if notify.mail:
        server = ":".join(map(str, notify.smtp))
        try:
            if refused := _send_mail(notify, farm, story):
                yield RECIPIENTS_REFUSED.error(server=server, recipients=refused)
        except (OSError, ValueError, FarmError) as error:  # Each SMTPException is an OSError.
            yield MAIL_NOT_SENT.error(server=server, cause=_reason(error))
    for url in notify.webhooks:
        try:
            parts = _split(url)
        except ValueError:  # Its text may quote a password.
            yield WEBHOOK_FAILED.error(host="URL", cause="it is malformed; write special characters as %XX")
            continue
        try:
            _post(parts, farm, story)
        except (OSError, ValueError, FarmError) as error:
            # The rest of a webhook's URL is a secret.
            yield WEBHOOK_FAILED.error(host=parts.netloc.rpartition("@")[2], cause=_reason(error))


def goes_to_root(notify: Notify | None) -> bool:
    """Return whether messages are for root's mail: `notify` names no recipient, and does not turn that off."""
    return notify is None or not (notify.mail or notify.webhooks or notify.is_off)


def mail_for_root(farm: str, story: StoryData) -> bytes:
    """Return `story` of the cluster `farm` as a mail for `sendmail`, which adds the sender and the domain."""
    message = _mail(farm, hide_private(story))
    message["To"] = "root"
    return message.as_bytes()


def _mail(farm: str, story: StoryData) -> EmailMessage:
    message = EmailMessage()
    first = re.sub(r"\s+", " ", story["sentences"][0]).strip()
    message["Subject"] = f"[{farm}] {first}"[:200]
    message["Date"], message["Message-ID"] = formatdate(), make_msgid(domain="farmd.invalid")
    message["Auto-Submitted"] = "auto-generated"
    more = f"The cluster is {story['verdict']}.\n" if story.get("verdict") else ""
    more += _faults(story)
    more += f"The whole story: farmctl why {story['id']}\n" if story["id"] else ""  # A test has no story.
    more += "".join(f"What to do: farmctl help {code}\n" for code in story.get("codes", ()))
    message.set_content(f"{story['text']}\n\n{story['at']}\n{more}")
    return message


def _send_mail(notify: Notify, farm: str, story: StoryData) -> list[str]:
    """Mail `story` of the cluster `farm` by SMTP to the addresses in `notify`.

    Return the addresses that the server has refused, each with its answer. Raises OSError if nothing was sent.
    """
    message = _mail(farm, story)
    message["From"] = notify.sender or f"farmd@{socket.getfqdn()}"
    message["To"] = ", ".join(notify.mail)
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
        refused = server.send_message(message)
    return [
        f"{to} ({code} {' '.join(answer.decode(errors='replace').split())})" for to, (code, answer) in refused.items()
    ]


def _faults(story: StoryData) -> str:
    """Return a line "Wrong now: ..." for each open fault in `story`, so that one fault's story hides no other."""
    return "".join(f"Wrong now: {fault}\n" for fault in story.get("faults", ()))


def _split(url: str) -> SplitResult:
    """Split a webhook's `url` into its parts. Raises ValueError if it or its port is malformed."""
    parts = urlsplit(url)
    if parts.port == 0:  # Reading the port checks it.
        raise ValueError("port 0")
    return parts


def webhook_body(host: str, farm: str, story: StoryData) -> dict[str, object]:
    """Return the JSON body that tells a webhook at `host` of `story`; for Microsoft Teams with a card."""
    text = f"{farm}: {story['text']}\n{_faults(story)}".rstrip()
    body: dict[str, object] = {"text": text, "story": {key: value for key, value in story.items() if key != "rows"}}
    if host.endswith(_WORKFLOW_HOSTS):
        # A TextRun, unlike a TextBlock, is not read as Markdown.
        block = {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": text}]}
        card = {"type": "AdaptiveCard", "version": "1.2", "body": [block]}
        attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "content": card}
        body |= {"type": "message", "attachments": [attachment]}
    return body


def _post(parts: SplitResult, farm: str, story: StoryData) -> None:
    """Post `story` as JSON to the webhook whose URL is `parts`. Raises OSError unless it answers with 2xx."""
    server = HttpEndpoint(
        parts.hostname or "", parts.port, _PATIENCE_S, tls.public() if parts.scheme == "https" else None
    )
    body, headers = webhook_body(parts.hostname or "", farm, story), {"Content-Type": "application/json"}
    if parts.username is not None:
        login = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
        headers["Authorization"] = f"Basic {base64.b64encode(login).decode()}"
    path = parts.path + (f"?{parts.query}" if parts.query else "")
    answer, _ = server.request("POST", path or "/", headers, json.dumps(body).encode())
    if not 200 <= answer.status < 300:
        raise OSError(f"status {answer.status}")


def _reason(error: Exception) -> str:
    """Return the text that says why a notice could not be sent."""
    return error.cause if isinstance(error, FarmError) else reason(error)
