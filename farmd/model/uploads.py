# SPDX-License-Identifier: Apache-2.0
"""The limits and answers of deployments whose archive is uploaded over HTTPS."""

from __future__ import annotations

from typing import Literal, TypedDict

from farmd.model.answers import StepData

UPLOAD_BYTES = 1 << 30
UPLOAD_S = 900.0
UPLOAD_OPTIONS = {"canary_percent": (0, 50), "canary_seconds": (1, 900), "check_timeout_seconds": (0, 900)}
"""The numbers of a `ReleaseOrder` that an upload may choose, each with its least and greatest value."""


class UploadedDeploymentData(TypedDict):
    """kind UploadedDeployment: how far the deployment of an uploaded archive is."""

    deployment: str
    steps: list[StepData]
    result: Literal["", "done", "failed"]
    """Empty until the deployment has ended and `steps` has its last step."""
