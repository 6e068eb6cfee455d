# SPDX-License-Identifier: Apache-2.0
"""A client's bucket by the model's hash: what the filter's C must say."""

from __future__ import annotations

from farmd.model.cluster.buckets import BUCKETS
from farmd.model.network.rules import Address, Affinity
from farmd.model.network.siphash import client_message, siphash13


def bucket_of(key: bytes, affinity: Affinity, client: Address, extra: int) -> int:
    """SipHash-1-3 of `client_message` modulo `BUCKETS`."""
    return siphash13(key, client_message(key, affinity, client, extra)) % BUCKETS
