# SPDX-License-Identifier: Apache-2.0
"""All of farmd's settings for TLS, but for those of the mirror's data path, which is C (`cext/mirror/tls.c`)."""

from __future__ import annotations

import ssl
from functools import lru_cache
from pathlib import Path

_NO_CHECK_TIME = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME. Nodes ignore the dates of each other's certificates, so that a wrong clock stops
no mirror. The dates protect nothing: every node can issue certificates, and one is locked out by a new authority."""


def public() -> ssl.SSLContext:
    """Return a TLS client context for servers outside the cluster, which trusts the system's authorities."""
    return ssl.create_default_context()


def outside(authority: str | None, certificate: str | None, key: str | None) -> ssl.SSLContext:
    """Return a TLS client context for a server outside the cluster. Raises OSError.

    If the files are named, it trusts only `authority`, and presents `certificate` with `key`.
    """
    context = ssl.create_default_context(cafile=authority)
    if certificate:
        context.load_cert_chain(certificate, key, password="")  # OpenSSL would ask at the terminal.
    return context


def unchecked() -> ssl.SSLContext:
    """Return a TLS client context that encrypts, but accepts any certificate of the server."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


@lru_cache(maxsize=2)
def signed_by(authority_pem: str) -> ssl.SSLContext:
    """Return a TLS 1.3 client context that trusts only the cluster's authority `authority_pem`. Callers share it."""
    context = ssl.create_default_context(cadata=authority_pem)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_flags |= _NO_CHECK_TIME
    return context


def for_browsers(certificate: Path, key: Path) -> ssl.SSLContext:
    """Return a TLS server context that presents `certificate`, and asks clients for none. Raises OSError."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(certificate, key)
    return context


def mutual(certificate: Path, key: Path, authority: Path, *, is_server: bool) -> ssl.SSLContext:
    """Return a TLS 1.3 context in which both sides must present a certificate of `authority`. Raises OSError.

    `certificate` and `key` are this side's files. `is_server` makes the context for accepting connections, not for
    opening them.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= _NO_CHECK_TIME
    context.load_cert_chain(certificate, key)
    context.load_verify_locations(authority)
    return context
