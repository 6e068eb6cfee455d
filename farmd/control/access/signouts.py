# SPDX-License-Identifier: Apache-2.0
"""The sessions whose users have signed out. Pure: every node has the same list, made equal by `merged`."""

from __future__ import annotations

import json
from collections.abc import Mapping

from farmd.base.findings.catalogue.accounts import SIGN_OUTS_UNREADABLE
from farmd.control.access.passes import WATCHING_S, LoginSession

SignOuts = Mapping[str, int]
"""By a session's `ident`: when it would have expired anyway, in seconds since 1970."""


def sign_out(session: LoginSession) -> SignOuts:
    """Return the entry that ends `session`. It lasts as long as a monitor's session, because roles can change."""
    return {session.ident: int(session.began_s) + WATCHING_S + 1}


def merged(ours: SignOuts, theirs: SignOuts, now_s: float) -> SignOuts:
    """Return the entries of both lists, without those of sessions that have expired by `now_s`."""
    return {ident: expires_s for ident, expires_s in {**ours, **theirs}.items() if expires_s > now_s}


def render(sign_outs: SignOuts) -> str:
    """Serialize the list as JSON, for the disk and for other nodes. The inverse of `parse`."""
    return json.dumps(sign_outs, indent=1, sort_keys=True) + "\n"


def parse(text: str) -> SignOuts:
    """Parse the JSON that `render` wrote. Raises BadRequest if it is no such list."""
    try:
        return {ident: int(expires_s) for ident, expires_s in json.loads(text).items()}
    except (ValueError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        raise SIGN_OUTS_UNREADABLE.error(cause=error) from error
