# SPDX-License-Identifier: Apache-2.0
"""Finds targets of checks that no server could ever answer. The reader lets them pass, so that stored modules load."""

from __future__ import annotations

import re
import socket
from contextlib import suppress
from ipaddress import ip_address

from farmd.base.findings.catalogue.files import CHECK_HOST, CHECK_URL
from farmd.base.findings.finding import Finding
from farmd.config.module.values import CheckKind, ModuleCheck

_NAME = re.compile(r"([\w-]{1,63}\.)*(?!\d+\.?$)[\w-]{1,63}\.?")
"""A host's name. Its last label is not a number: that is a mistyped address."""
_NOT_IN_URL = re.compile(r"[^!-~]")


def target_fault(check: ModuleCheck, file: str) -> Finding | None:
    """Return a finding if the host or URL of `check`, from the module file `file`, can never work; else None."""
    if check.kind is CheckKind.HTTP and (odd := _NOT_IN_URL.search(check.target.partition("#")[0])):
        return CHECK_URL(file=file, check=check.resource, character=f"U+{ord(odd[0]):04X}", value=check.target)
    host, port = check.endpoint()
    if not port:
        return None
    return None if _is_host(host) else CHECK_HOST(file=file, check=check.resource, host=host[:60], value=check.target)


def _is_host(text: str) -> bool:
    with suppress(ValueError):
        return bool(ip_address(text))
    with suppress(OSError, ValueError):  # The resolver also takes short forms, such as 127.1.
        return " " not in text and bool(socket.inet_aton(text))
    return _NAME.fullmatch(text) is not None
