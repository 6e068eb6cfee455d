# SPDX-License-Identifier: Apache-2.0
"""A node's copy of the block list on its disk. It is SQLite, so one more ban does not rewrite a long list."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from farmd.cluster.blocking.changes import BlockChange, decode_change, encode_change
from farmd.model.network.networks import PackedNetwork, split_networks

_SCHEMA = """
PRAGMA synchronous = EXTRA;
CREATE TABLE IF NOT EXISTS changes (serial INTEGER PRIMARY KEY, at_ns, node, author, until_ns, networks);
CREATE TABLE IF NOT EXISTS peers (name TEXT PRIMARY KEY, serial, addresses);
CREATE TABLE IF NOT EXISTS peer_states (name TEXT PRIMARY KEY, serial, addresses, networks);
"""
"""Only a file of release 43bfc5d9 has rows in `peers`."""


@dataclass(frozen=True, slots=True)
class BlockPeer:
    """What this node has got from another one."""

    serial: int = 0
    addresses: frozenset[PackedNetwork] = frozenset()
    """Its own, on the clients' networks."""
    networks: frozenset[PackedNetwork] = frozenset()
    """The networks of all its addresses."""


def load(path: Path) -> tuple[list[BlockChange], dict[str, BlockPeer]]:
    """Read the block list's changes, in order, and the peers from the database `path`. Raises OSError.

    A damaged file is set aside.
    """
    if not path.exists():
        return [], {}
    with _transaction(path) as database:
        changes = []
        for row in database.execute("SELECT * FROM changes ORDER BY serial"):
            changes.append(decode_change(row[1:], serial=row[0]))
        peers = {}
        for name, serial, addresses, networks in database.execute("SELECT * FROM peer_states"):
            peers[name] = BlockPeer(serial, frozenset(split_networks(addresses)), frozenset(split_networks(networks)))
        # That release has kept one change for each network, and dropped those of other sources: fetch all again.
        for name, addresses in database.execute("SELECT name, addresses FROM peers"):
            peers[name] = BlockPeer(0, frozenset(split_networks(addresses)))
    return changes, peers


def save(path: Path, changes: Mapping[int, BlockChange | None], peers: Mapping[str, BlockPeer]) -> None:
    """Write `changes`, given by serial, to the database `path`, and replace its `peers`, in one transaction.

    A change of None deletes that serial. Raises OSError.
    """
    with _transaction(path) as database:
        for serial, change in changes.items():
            database.execute("DELETE FROM changes WHERE serial = ?", (serial,))
            if change is not None:
                database.execute("INSERT INTO changes VALUES (?, ?, ?, ?, ?, ?)", (serial, *encode_change(change)))
        database.execute("DELETE FROM peers")
        database.execute("DELETE FROM peer_states")
        for name, peer in peers.items():
            row = (name, peer.serial, b"".join(peer.addresses), b"".join(peer.networks))
            database.execute("INSERT INTO peer_states VALUES (?, ?, ?, ?)", row)


@contextmanager
def _transaction(path: Path) -> Iterator[sqlite3.Connection]:
    """Yield a connection to the SQLite file `path` inside a transaction. Raises OSError.

    A corrupt file is renamed to `.damaged`.
    """
    if not path.exists():
        path.touch(0o600)
    try:
        with closing(sqlite3.connect(path)) as database, database:
            database.executescript(_SCHEMA)
            yield database
    except sqlite3.DatabaseError as error:
        if error.sqlite_errorcode in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
            os.replace(path, path.with_suffix(".damaged"))
        raise OSError(str(error)) from error
