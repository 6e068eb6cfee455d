# SPDX-License-Identifier: Apache-2.0
"""How files name a store of registers (`farmd.registers`): the tiebreaker of two servers, a mirror's arbiter."""

from __future__ import annotations

import secrets
from urllib.parse import urlsplit

from farmd.base.findings.catalogue.mirror_settings import NOT_A_STORE, PASSWORD_IN_STORE_NAME

CREDENTIALS = "third-vote.key"
"""A file beside farm.toml, if the store wants to know who asks: lines `id: ...`, `secret: ...`, `region: ...`."""
FORMS = "file:/FOLDER, https://HOST/BUCKET or etcd://HOST:2379"


def cluster_store_url(place: str, now: str) -> str:
    """Return a URL for this cluster's own part of the store `place`, with a random suffix.

    Other clusters of the same name may use that store, too. The cluster's current URL `now` is kept if it is `place` or
    a part of it. Raises BadRequest if `place` names no store.
    """
    check_place(place)
    place = place.rstrip("/")
    is_same = now.rstrip("/") == place or now.startswith(f"{place}/farmd-")
    return now if is_same else f"{place}/farmd-{secrets.token_hex(4)}"


def check_place(place: str) -> None:
    """Raise BadRequest unless `place` is the URL of a supported store, without a login in it."""
    try:
        url = urlsplit(place)
        secret = url.username or url.password
    except ValueError:
        url, secret = urlsplit(""), None
    if secret:
        raise PASSWORD_IN_STORE_NAME.error(file=CREDENTIALS)
    known = {"file": url.path.startswith("/"), "etcd": bool(url.netloc), "etcds": bool(url.netloc)}
    known |= dict.fromkeys(("http", "https"), bool(url.netloc) and len(url.path) > 1)
    if not known.get(url.scheme):
        raise NOT_A_STORE.error(text=place, forms=FORMS)
