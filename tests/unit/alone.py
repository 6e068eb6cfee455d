# SPDX-License-Identifier: Apache-2.0
"""A farm without a filter, in files, whose first node is this one: for tests that start real processes."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from pathlib import Path

from farmd.config.farm.keyring import KeyRing


def write_farm(folder: Path, *, interface: str = "lo", peers: Sequence[str] = ()) -> Path:
    """`farm.toml` and its key in `folder`; everything that its processes make is there, too.

    `peers`: addresses of further members, which are not there.
    """
    others = "".join(
        f'[[member]]\nname = "node{number + 1}"\nnumber = {number}\naddresses = ["{address}"]\n'
        for number, address in enumerate(peers, 1)
    )
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    key = folder / "farm.key"
    key.touch(0o600)
    key.write_text(KeyRing.new().render())
    path = folder / "farm.toml"
    path.write_text(f"""\
[farm]
name = "alone"
delivery = "external"
port = {port}
key_file = "{key}"
[node]
name = "node1"
interfaces = ["{interface}"]
api_socket = "{folder}/api.sock"
engine_socket = "{folder}/engine.sock"
state_dir = "{folder}/state"
pin_dir = "/sys/fs/bpf/{folder.name}"
[[member]]
name = "node1"
number = 0
addresses = ["10.77.0.11"]
[[vip]]
address = "10.77.0.100"
[[rule]]
name = "web"
vip = "10.77.0.100"
protocol = "tcp"
port = 80
{others}""")
    return path
