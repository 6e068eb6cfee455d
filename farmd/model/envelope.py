# SPDX-License-Identifier: Apache-2.0
"""The shape of the envelope around every answer. See `farmd.model.answers`."""

from __future__ import annotations

from typing import Any, TypedDict

API_VERSION = "farm/v1"
OPERATION_VARIABLE = "FARMD_OPERATION"
"""The environment variable that names the planned operation of a process. The client passes it to farmd."""


class Envelope(TypedDict):
    """What every answer is wrapped in."""

    apiVersion: str
    kind: str
    generatedAt: str
    node: str
    warnings: list[str]
    data: Any
