# SPDX-License-Identifier: Apache-2.0
"""One whole server is restored from a snapshot: by mistake, or because a person wants to go back to that moment."""

from __future__ import annotations

from pathlib import Path

import pytest

from farmd.base.findings.catalogue.roles import REPLICA_RESTORED, REPLICA_STALE, REPLICA_UNCONFIRMED
from farmd.base.findings.finding import FindingKind
from farmd.lab import serverdisk
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import VIP
from tests.servers.conftest import MakeServers
from tests.servers.counting import add_counter, ask_counter
from tests.servers.database import NODES, PAIR, form_farm, get_power, lose_power, must, primary, state, wait_state
from tests.support.servers.deciding import PORT, WITNESS, in_order, wait_said, with_frozen_disk

pytestmark = pytest.mark.lab


def _counted(lab: Lab) -> list[int]:
    """The next number, and the one that the application found when it started."""
    again = f"until {ask_counter(str(VIP), PORT)} | grep .; do sleep .2; done"
    return [int(word, 16) for word in lab.exec("client1", ["bash", "-c", again], timeout=60).stdout.split()]


def _take_snapshot(lab: Lab, node: str) -> None:
    home = lab.server(node).home
    with with_frozen_disk(lab, node):
        serverdisk.copy(home / "disk.img", home / "snapshot.img")


def _boot_from_snapshot(lab: Lab, node: str) -> None:
    server = lab.server(node)
    (server.home / "snapshot.img").replace(server.home / "disk.img")
    get_power(lab, node)
    server.wait_up()


def _in_sync(lab: Lab) -> str:
    """The primary, once its standby is in sync."""
    wanted = {"PRIM (Ready)", "SECOND (Ready)"}
    Farm(lab).wait("it is in sync", lambda: {state(lab, node) for node in PAIR} == wanted, seconds=180)
    return primary(lab)


def _lose_both_at_once(lab: Lab) -> None:
    """Without the third vote, neither can go on alone between the two cuts."""
    lab.link_down(WITNESS, 0)
    lose_power(lab, *PAIR)
    lab.link_up(WITNESS, 0)


def _wait_refused(lab: Lab, node: str, *kinds: FindingKind) -> None:
    def is_refused() -> bool:
        mirror = lab.api(node).mirror("db").data
        assert mirror.get("role") != "primary"
        return mirror.get("promotion_refused") in [kind.code for kind in kinds]

    Farm(lab).wait(f"{node} is refused", is_refused, seconds=120)


def _commit_until_noted(lab: Lab) -> int:
    """Commit until the third node's copy of the register has changed twice, and return the last number."""
    digest = ["sh", "-c", "find /var/lib/farmd/registers -type f | sort | xargs cat | sha256sum"]
    values, numbers = set(), []

    def is_noted() -> bool:
        numbers.append(_counted(lab)[0])
        values.add(must(lab, WITNESS, *digest))
        return len(values) > 4  # A change of the register writes a promise, and then the value.

    Farm(lab).wait("the register has later marks", is_noted, seconds=120)
    return numbers[-1]


def test_a_restored_server_that_holds_a_vote_never_serves_old_data(make_servers: MakeServers, package: Path) -> None:
    lab = make_servers(len(NODES), clients=1)
    form_farm(lab, package)
    add_counter(lab, "db", PORT)

    # After an ordinary power cut of both, the first to boot waits, although it has a majority with the third node.
    first = _in_sync(lab)
    (second,) = set(PAIR) - {first}
    committed, _ = _counted(lab)
    _lose_both_at_once(lab)
    get_power(lab, second)
    lab.server(second).wait_up()
    _wait_refused(lab, second, REPLICA_UNCONFIRMED)
    get_power(lab, first)
    restored = _in_sync(lab)
    assert _counted(lab)[1] >= committed

    # The primary is restored, and boots first. The standby has the later commits.
    (other,) = set(PAIR) - {restored}
    _take_snapshot(lab, restored)
    _in_sync(lab)
    committed = _commit_until_noted(lab)
    _lose_both_at_once(lab)
    _boot_from_snapshot(lab, restored)
    _wait_refused(lab, restored, REPLICA_RESTORED, REPLICA_STALE)
    get_power(lab, other)
    assert _in_sync(lab) == other
    assert _counted(lab)[1] >= committed

    # A node that serves alone starts again by itself after a power cut.
    lose_power(lab, restored)
    wait_state(lab, other, "ALONE (Ready)")
    committed, _ = _counted(lab)
    lose_power(lab, other)
    get_power(lab, other)
    lab.server(other).wait_up()
    wait_state(lab, other, "ALONE (Ready)")
    assert _counted(lab)[1] >= committed

    # But not from a snapshot. Its later commits are on no disk, so only a person can go on.
    _take_snapshot(lab, other)
    committed = _commit_until_noted(lab)
    lose_power(lab, other)
    _boot_from_snapshot(lab, other)
    _wait_refused(lab, other, REPLICA_RESTORED)
    wait_said(lab, other, "`farmctl recover`")
    must(lab, other, "farmctl", "recover", "--yes", "--off", restored, "--accept-loss", "db")
    assert _counted(lab)[1] < committed


def test_a_module_goes_back_to_the_moment_of_a_snapshot(make_servers: MakeServers, package: Path) -> None:
    lab = make_servers(len(PAIR), clients=1)
    form_farm(lab, package)
    add_counter(lab, "db", PORT)
    restored, newer = PAIR
    server, earlier = lab.server(restored), _counted(lab)[0]
    _take_snapshot(lab, restored)
    # farmd may be starting anew after a long freeze.
    Farm(lab).wait("it swaps", lambda: not server.run(["farmctl", "switchover", "db"]).returncode, seconds=180)
    wait_state(lab, newer, "PRIM (Ready)")
    later, _ = _counted(lab)

    lose_power(lab, *PAIR)
    _boot_from_snapshot(lab, restored)
    wait_said(lab, restored, "`farmctl recover`")
    must(lab, restored, "farmctl", "recover", "--yes", "--off", newer, "--accept-loss", "db")
    _, found = _counted(lab)
    assert earlier <= found < later  # The module's own checks make the application count, too.

    get_power(lab, newer)
    lab.server(newer).wait_up()
    wait_said(lab, newer, "[split-brain]")
    must(lab, newer, "farmctl", "recover", "--yes", "--keep", f"db={restored}", "--accept-loss", "db")
    assert in_order(lab) == restored
    assert _counted(lab)[1] == found
