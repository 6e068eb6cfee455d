# SPDX-License-Identifier: Apache-2.0
"""Computes a client's bucket with the filter's own C code: a faster version of `farmd.model.network.siphash`."""

from __future__ import annotations

import socket
from functools import lru_cache
from typing import Any

from farmd.cluster.filter._libbpf import ffi, lib
from farmd.model.network.rules import Address, Affinity
from farmd.model.network.siphash import network_of


def bucket_of(key: bytes, affinity: Affinity, client: Address, extra: int) -> int:
    """Return the bucket of a packet from `client` under the cluster's 16-byte hash `key`.

    `extra` is the source port with the affinity `client-ip-port`, and the IP identification with `packet-id`.
    """
    if affinity is Affinity.CLIENT_NETWORK:
        client = network_of(client)
    extra_be = socket.htons(extra) if affinity in (Affinity.CLIENT_IP_PORT, Affinity.PACKET_ID) else 0
    packed = client.packed
    if len(packed) == 4:
        return int(lib.farm_bucket_of_ipv4(hash_key_struct(key), int.from_bytes(packed, "little"), extra_be))
    return int(lib.farm_bucket_of_ipv6(hash_key_struct(key), ffi.from_buffer("uint64_t[2]", packed), extra_be))


@lru_cache(maxsize=16)
def hash_key_struct(key: bytes) -> Any:
    """Return the 16-byte SipHash `key` as the `struct farm_hash` that the C code takes."""
    if len(key) != 16:
        raise ValueError(f"a SipHash key has 16 bytes, not {len(key)}")
    key_struct = ffi.new("struct farm_hash *")
    lib.farm_prepare_hash(ffi.from_buffer("uint64_t[2]", key), key_struct)
    return key_struct
