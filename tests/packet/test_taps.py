# SPDX-License-Identifier: Apache-2.0
"""The fence on a guest's tap, for which a veth stands in."""

import socket
import subprocess
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

from farmd.cluster.filter.taps import TapFence

pytestmark = pytest.mark.root

TYPE = 0x88B5
FRAME = b"\xff" * 6 + bytes.fromhex("525400000001") + TYPE.to_bytes(2, "big") + bytes(46)


@contextmanager
def guest_on(rig):
    """Yield a fence on the node's `tap0`, and a function that says whether a frame of the guest gets through."""
    rig.node.ip("link add tap0 up type veth peer name guest0")
    rig.node.ip("link set guest0 up")
    with ExitStack() as stack:
        stack.callback(rig.node.ip, "link delete tap0")
        ends = {}
        for name in ("tap0", "guest0"):
            ends[name] = stack.enter_context(rig.run(socket.socket, socket.AF_PACKET, socket.SOCK_RAW))
            ends[name].bind((name, TYPE))
            ends[name].settimeout(0.3)

        def gets_through():
            ends["guest0"].send(FRAME)
            with suppress(TimeoutError):
                return ends["tap0"].recv(100) == FRAME
            return False

        fence = stack.enter_context(closing(TapFence(rig.pin_dir)))
        rig.run(fence.cover, ["tap0", "gone0"], 1)
        yield fence, gets_through


def test_a_guest_is_heard_only_under_the_lease_and_while_its_group_is_owned(rig):
    with guest_on(rig) as (fence, gets_through):
        assert (gets_through(), fence.is_open()) == (True, True)

        rig.control.renew(0)
        assert (gets_through(), fence.is_open()) == (False, False)

        fence.close()  # It needs no process.
        rig.hold_lease()
        assert gets_through()
        for state, groups in (("held", (0, 1)), ("own", (0,))):
            rig.state(state, groups=groups)
            assert not gets_through()


def test_the_fence_follows_its_group_and_comes_back_after_a_traffic_shaper(rig):
    with guest_on(rig) as (fence, gets_through):
        rig.state("own", groups=(0,))
        rig.run(subprocess.run, ["tc", "qdisc", "del", "dev", "tap0", "clsact"], check=True)
        assert gets_through()

        rig.run(fence.cover, ["tap0"], 1)
        assert not gets_through()
        rig.run(fence.cover, ["tap0"], 0)
        assert gets_through()
