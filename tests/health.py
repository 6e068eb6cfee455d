# SPDX-License-Identifier: Apache-2.0
"""The verdict on a status, as tests compare it."""

from farmd.status.diagnosis import diagnose


def unhealthy(status, said=None):
    """Why the cluster is not healthy, seen from the node that answered; empty if it is."""
    return [one["text"] for one in diagnose(status, said).reasons]
