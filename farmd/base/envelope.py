# SPDX-License-Identifier: Apache-2.0
"""The envelope around every JSON answer of farmd and farmctl."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from farmd.base.clock import utc_text
from farmd.base.errors import FarmError
from farmd.model.envelope import API_VERSION, Envelope

if TYPE_CHECKING:
    from farmd.model.answers import ErrorData


def envelope(kind: str, data: Any, *, node: str = "", warnings: Sequence[str] = ()) -> Envelope:
    """Wrap `data` in the envelope of a JSON answer, with the API version, the current time and `warnings`.

    `kind` names the type of `data`, such as `Error`. `node` is the name of the node that answers; "" if no farmd was
    asked.
    """
    return Envelope(
        apiVersion=API_VERSION, kind=kind, generatedAt=utc_text(), node=node, warnings=list(warnings), data=data
    )


def error_data(error: FarmError) -> ErrorData:
    """Convert `error` to the JSON data of an answer of the kind Error."""
    data: ErrorData = {"code": error.code, "subject": error.subject, "cause": error.cause, "next_step": error.next_step}
    if error.accept:
        data["accept"] = error.accept
    if error.finding:
        data["finding"], data["values"] = error.finding, dict(error.values)
    return data
