# SPDX-License-Identifier: Apache-2.0
"""What farm-web and its console refuse themselves: addresses of pages, forms and files."""

from farmd.base.errors import BadRequest, NotFound, NotPermitted
from farmd.base.findings.catalogue.admin import NO_SESSION
from farmd.base.findings.catalogue.api import (
    BODY_WITHOUT_LENGTH,
    NO_SUCH_NODE,
    ROLE_TOO_LOW,
    VALUE_MISSING,
    WRONG_TYPE,
)
from farmd.base.findings.catalogue.client import FARMD_TIMED_OUT, NO_SOCKET
from farmd.base.findings.catalogue.module_commands import NO_SUCH_MODULE
from farmd.base.findings.finding import refusal

_BACK = "Go back to the overview"

OWN_FARMD_SILENT = NO_SOCKET.variant(
    about="farmd on {me}", text="it does not answer", remedy="Run `systemctl status farmd` on {me}"
)
OWN_FARMD_TIMED_OUT = FARMD_TIMED_OUT.variant(about=OWN_FARMD_SILENT.about, remedy=OWN_FARMD_SILENT.remedy)

NO_SUCH_PAGE = refusal("no-such-page", "{path}", "There is no such page", _BACK, raises=NotFound)
NO_PAGE_OF_SERVICE = NO_SUCH_PAGE.variant(about="{name}", text="the cluster has nothing of this name")
NO_PAGE_OF_NODE = NO_SUCH_NODE.variant(remedy=_BACK)
NO_MODULE_TO_EDIT = NO_SUCH_MODULE.variant(
    text="it has no module.toml that could be changed here", remedy="Use `farmctl module edit` on a node"
)
NO_SUCH_TEMPLATE = NO_SUCH_MODULE.variant(
    about="{template}", text="there is no such template", remedy="Choose another one"
)

PAGE_NEEDS_ROLE = ROLE_TOO_LOW.variant(
    about="{path}", text="you may not do that", remedy="Sign in with the role {role}"
)
SIGNED_OUT = NO_SESSION.variant(
    about="this command", text="you are not signed in any more", remedy="Sign in and run it again"
)
CROSS_SITE_REQUEST = refusal(
    "cross-site-request",
    "this command",
    "a page of another site sent it",
    "Open the console and run the command there",
    raises=NotPermitted,
)

TYPED_VIP_INVALID = WRONG_TYPE.variant(
    about="VIP",
    text='"{text}" is not an IP address',
    remedy="Write it like 192.0.2.100 or 2001:db8::100, without a prefix length",
)
TYPED_PORT_INVALID = WRONG_TYPE.variant(
    about="Ports",
    text='"{text}" is not a port',
    remedy="Such as 80 443 53/udp 8000-8099, or any. Without /udp a port is TCP",
)

FORM_WITHOUT_FILE = VALUE_MISSING.variant(about="the form", text="it has no file", remedy="Choose a file")
UPLOAD_EMPTY = VALUE_MISSING.variant(about="the file", text="it is empty", remedy="Choose another one")
UPLOAD_TOO_LARGE = BODY_WITHOUT_LENGTH.variant(
    about="the file", text="it has more than {most_kib} KiB", remedy="Choose a smaller one"
)
UPLOAD_INCOMPLETE = refusal(
    "upload-incomplete", "the file", "only a part of it arrived", "Send it again", raises=BadRequest
)
PACKAGE_NOT_ARRIVED = UPLOAD_INCOMPLETE.variant(
    about="the package", text="the file is too large, or did not arrive", remedy="Choose it again"
)
