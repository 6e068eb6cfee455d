# SPDX-License-Identifier: Apache-2.0
"""Answers questions about registers, on each of a farm's servers or on a mirror's witness.

    python -m farmd.registers.server --listen HOST:PORT --folder FOLDER --keys FOLDER [--alone]

A caller sends a request of `farmd.base.net.rpc_format` over mutual TLS 1.3, and gets the answer when it is durable. In
a farm a majority of the voters decides (`farmd.registers.majority`); the file with the voter set lies beside
FOLDER. With `--alone` this server is the only voter. It then answers only the mirror's two nodes, and a node may write
only a new value that names that node as the holder.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import socket
import ssl
import sys
from functools import partial
from pathlib import Path

from farmd.base.errors import FarmError, reason, reason_and_file
from farmd.base.findings.catalogue.agent import KEYS_NOT_FOR_WITNESS, WITNESS_KEYS_UNUSABLE
from farmd.base.findings.catalogue.registers import VOTE_FAILED, VOTER_DISK_FAILED
from farmd.base.net.accepting import BACKLOG, Acceptor
from farmd.base.net.rpc_format import Message, answer_line
from farmd.base.net.segments import use_small_segments
from farmd.base.service_manager import feed_watchdog
from farmd.cluster.node_tls.keys import WITNESS, Keys, check_name, node_name
from farmd.config.farm.values import MOST_SLACK
from farmd.config.mirror.reader import parse_host_port
from farmd.model.mirror.arbiter import decode_register
from farmd.registers.voter import CAN_VOTE, VoterAsk
from farmd.registers.voter_disk import ALONE, VoterDisk
from farmd.registers.voter_json import answer_data, read_ask

TIMEOUT_S = 3.0
_LINE = 4096
_IDLE_S = 30.0
"""Seconds after which an idle connection is closed. Only callers with a valid certificate can keep one open."""
_POLL_S = 1.0
"""Seconds between two looks for new keys."""
_PROBE_S = 10.0
"""Seconds between two trial writes."""
_HANGS_S = 5.0
"""A disk hangs if a trial write takes longer. No caller waits so long for a vote."""


class RegisterServer:
    """Answers the questions of callers about the registers on this voter's disk, one at a time."""

    def __init__(self, disk: VoterDisk, *, only_nodes: bool = False) -> None:
        """Serve the registers on `disk`. With `only_nodes`, refuse a certificate that names no node of the mirror.

        A cluster's voters do not set it, because they also ask each other.
        """
        self._disk, self._only_nodes = disk, only_nodes
        self._callers: set[asyncio.StreamWriter] = set()
        self._disk_failure = ""
        self.era = 0
        """Rises when the keys change. A caller that connected with the old keys is not served any more."""

    async def watch_disk(self) -> None:
        """Test the disk with a write now and then, until cancelled.

        The result decides only the answer to `CAN_VOTE`, never a vote.
        """
        while True:
            before, write = self._disk_failure, asyncio.create_task(asyncio.to_thread(self._disk.try_write))
            await asyncio.wait([write], timeout=_HANGS_S)
            if not write.done():  # This is not logged: the log may lie on that disk.
                self._disk_failure = f"its disk hangs: a write has taken more than {_HANGS_S:g} s"
            self._disk_failure = await write
            if self._disk_failure != before:
                change = f"cannot vote: {self._disk_failure}" if self._disk_failure else "can vote again"
                with contextlib.suppress(OSError):  # The log may lie on that disk.
                    sys.stderr.write(f"registers: this node {change}\n")
            await asyncio.sleep(_PROBE_S)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, era: int = 0) -> None:
        """Answer the questions about registers on one connection, until it is closed or idle, or a question fails.

        `era` is the value of `self.era` when the connection was accepted. If the keys have changed since, the
        connection is aborted at once.
        """
        if era != self.era:
            writer.transport.abort()
            return
        answer: Message | FarmError = {}
        self._callers.add(writer)
        with contextlib.suppress(OSError, ValueError):  # A time-out, a broken connection, or a line that is too long.
            while not isinstance(answer, FarmError):
                async with asyncio.timeout(_IDLE_S):
                    line = await reader.readline()
                if not line:
                    break
                number, answer = self._answer(line, writer.get_extra_info("ssl_object"))
                writer.write(answer_line(number, answer))
                async with asyncio.timeout(TIMEOUT_S):
                    await writer.drain()
        self._callers.discard(writer)
        writer.close()

    def _answer(self, line: bytes, tls: ssl.SSLObject) -> tuple[int, Message | FarmError]:
        """Carry out the request in `line`, and return its number (0 if it has none) with the answer or refusal.

        `tls` is the caller's connection, whose certificate a mirror's witness checks.
        """
        number = 0
        try:
            request = json.loads(line)
            number, ask = request.get("n", 0), read_ask(request)
            if self._only_nodes:
                self._check_caller(tls, ask)
            if ask == CAN_VOTE and self._disk_failure:
                return number, VOTER_DISK_FAILED.error(cause=self._disk_failure)
            return number, answer_data(self._disk.answer(ask))
        except FarmError as error:
            return number, error
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError, OSError) as error:
            return number, VOTE_FAILED.error(cause=reason_and_file(error))

    def _check_caller(self, tls: ssl.SSLObject, ask: VoterAsk) -> None:
        """Raise PeerError or ValueError unless the caller is a node, and a new value names that node as its holder.

        A node whose claim comes too late writes the other node's value again. That is allowed: a lone witness has that
        value already, so the value is not new.
        """
        check_name(tls, node_name(1), node_name(2))
        if ask.value is None:
            return
        cell = self._disk.answer(VoterAsk(ask.name)).cell
        if ask.ballot >= cell.promised and ask.value != cell.value:  # An outbid caller gets the usual refusal.
            check_name(tls, node_name(decode_register(bytes.fromhex(ask.name), ask.value).holder))

    def hang_up(self) -> None:
        """End all connections, also those that were accepted and are not served yet."""
        self.era += 1
        for writer in self._callers:
            writer.transport.abort()


async def _wait_for_new_keys(keys: Keys, written_ns: int) -> None:
    """Wait until the files of `keys` have another time than `written_ns`, which means that they were replaced.

    New keys lock out a server that was removed.
    """
    while True:
        await asyncio.sleep(_POLL_S)
        if keys.written_ns() not in (0, written_ns):
            return


async def _let_in(server: RegisterServer, tls: ssl.SSLContext, caller: socket.socket) -> None:
    """Perform the TLS handshake with `caller`, and then let `server` answer its questions."""
    reader = asyncio.StreamReader(limit=_LINE)
    protocol = asyncio.StreamReaderProtocol(reader, partial(server.serve, era=server.era))
    await asyncio.get_running_loop().connect_accepted_socket(
        lambda: protocol, caller, ssl=tls, ssl_handshake_timeout=TIMEOUT_S, ssl_shutdown_timeout=TIMEOUT_S
    )


async def _run(listen: tuple[str, int], server: RegisterServer, keys: Keys) -> None:
    """Serve registers over TLS at the address `listen` for ever. New `keys` end all connections of the old ones."""
    family = socket.AF_INET6 if ":" in listen[0] else socket.AF_INET
    with socket.create_server(listen, family=family, backlog=BACKLOG) as listener:
        listener.setblocking(False)
        use_small_segments(listener)  # A node that loses large frames must still get through the TLS handshake.
        sys.stderr.write(f"registers: listening on {listen[0]}:{listen[1]}\n")
        sys.stderr.flush()
        living = asyncio.create_task(feed_watchdog(MOST_SLACK))  # It outlives changes of the timing.
        watching = asyncio.create_task(server.watch_disk())
        while not living.done():
            written_ns = keys.written_ns()
            acceptor = Acceptor(listener, partial(_let_in, server, keys.server()))
            acceptor.begin()
            await _wait_for_new_keys(keys, written_ns)
            await acceptor.end(0)
            server.hang_up()
        watching.cancel()


def _usable_keys(folder: Path, *, is_alone: bool) -> Keys:
    """Return the TLS keys in `folder`. Raises BadRequest if they cannot be loaded.

    `is_alone` says that this server is a mirror's own witness; the certificate must then be a witness's.
    """
    try:
        Keys(folder).server()
    except OSError as error:
        raise WITNESS_KEYS_UNUSABLE.error(folder=folder, cause=reason(error)) from error
    if is_alone and WITNESS not in (names := Keys(folder).names()):
        raise KEYS_NOT_FOR_WITNESS.error(folder=folder, names=names or ["nobody"])
    return Keys(folder)


def main() -> None:
    """Run the register server with the command line's options, until a signal ends the process."""
    parser = argparse.ArgumentParser("farmd.registers.server", description="Keeps the registers of mirrors.")
    parser.add_argument("--listen", required=True, metavar="HOST:PORT")
    parser.add_argument("--folder", required=True, type=Path)
    parser.add_argument("--keys", required=True, type=Path)
    parser.add_argument("--alone", action="store_true", help="this node decides alone, as a mirror's witness")
    arguments = parser.parse_args()
    try:
        keys = _usable_keys(arguments.keys, is_alone=arguments.alone)
        disk = VoterDisk(arguments.folder, ALONE if arguments.alone else None)
        disk.migrate()
        with contextlib.suppress(KeyboardInterrupt):
            asyncio.run(_run(parse_host_port(arguments.listen), RegisterServer(disk, only_nodes=arguments.alone), keys))
    except (FarmError, OSError) as error:
        sys.exit(f"registers: {reason_and_file(error)}")


if __name__ == "__main__":
    main()
