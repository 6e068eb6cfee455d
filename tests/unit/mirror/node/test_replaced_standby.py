# SPDX-License-Identifier: Apache-2.0
"""A standby that was replaced while it was off has its successor's number and keys, and gets no connection."""

import asyncio
import socket

from farmd.cluster.node_tls.keys import Keys, make
from farmd.config.mirror.reader import MODULE_KEYS, Directory, MirrorConfig
from farmd.mirror.connection.peer import MirrorPeer


def free_place():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110 - the peer has no event for that
            await asyncio.sleep(0.01)


async def test_only_the_standby_that_the_primary_names_is_let_in(tmp_path):
    (tmp_path / MODULE_KEYS).mkdir()
    folders, here = make(tmp_path / MODULE_KEYS / "db", "db"), free_place()

    def peer(node, listen, other):
        keys = folders[node - 1]
        config = MirrorConfig("db", "0" * 32, node, (Directory("/srv/db"),), listen=listen, peer=other, keys=str(keys))
        return MirrorPeer(config, Keys(keys), lambda _: None)

    primary, old, new = (
        peer(1, here, "127.0.0.3:4810"),
        peer(2, "127.0.0.2:4810", here),
        peer(2, "127.0.0.3:4810", here),
    )
    primary.listen()
    try:
        old.connect()
        await until(lambda: primary.failure or primary.session)
        assert primary.session == 0
        new.connect()
        await until(lambda: new.control and primary.control)
        assert (primary.session, old.session) == (1, 0)
    finally:
        for node in (old, new, primary):
            node.drop("the test has ended")
            await node.close()
