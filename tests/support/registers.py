# SPDX-License-Identifier: Apache-2.0
"""Concurrent use of a register's store."""

import secrets

from farmd.registers.store import RegisterStore


def add_one_by_one(store: RegisterStore, name: str, times: int) -> None:
    """Raise the number with which the register begins. If two swaps win at once, it ends too low."""
    while times:
        held = store.read(name)
        number = int(held.data.partition(b" ")[0] or 0)
        times -= store.swap(name, held, f"{number + 1} {secrets.token_hex(4)}".encode()) is not None
