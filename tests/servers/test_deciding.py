# SPDX-License-Identifier: Apache-2.0
"""Who decides which of two whole servers has a mirror module: nobody, a shared folder, etcd, a witness, a person.

The tests share one cluster, which gets one tiebreaker after the other, as a person would change it. The witness stays.
"""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from farmd.interfaces.cli.errors import ExitCode
from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY, VIP
from farmd.modules.takeover.pair import RETURN_S, SILENT_PATIENCE_S
from tests.servers.bytecode import install
from tests.servers.conftest import MakeServers
from tests.servers.counting import Told, add_counter, ask_counter, asking, go_on
from tests.servers.database import (
    ETCD,
    NODES,
    PAIR,
    SERVES,
    etcd_runs,
    form_farm,
    get_power,
    lose_power,
    must,
    other,
    primary,
    state,
    wait_state,
)
from tests.support.servers.deciding import (
    PORT,
    WITNESS,
    in_order,
    wait_said,
    with_frozen_disk,
)

pytestmark = pytest.mark.lab
rare_case = pytest.mark.rotates(3, group="rare_case")

ARBITERS = {"none": "operator", "file": "file", "etcd": "etcd", "witness": "voters"}
STORES = {"file": "file:/mnt/shared/votes", "etcd": ETCD}
MODULE_TOML = "/etc/farmd/modules/db/module.toml"
MOUNT = """\
[Unit]
Before=farmd.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=mount --mkdir {device} /mnt/shared
[Install]
WantedBy=multi-user.target
"""


Harm = Callable[[Lab, str], contextlib.AbstractContextManager[None]]


@pytest.fixture(scope="module")
def lab(module_servers: MakeServers, package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    lab = module_servers(len(NODES), clients=1)
    form_farm(lab, package, nodes=PAIR)
    add_counter(lab, "db", PORT)
    lab.server(WITNESS).run(["ip", "route", "add", "default", "via", str(GATEWAY)])
    install(lab, WITNESS, package)
    with shared_disk(lab, tmp_path_factory.mktemp("shared") / "disk"):
        yield lab


@pytest.fixture(scope="module", autouse=True)
def etcd(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[subprocess.Popen[bytes]]:
    with etcd_runs(lab, tmp_path_factory.mktemp("etcd")) as process:
        yield process


@contextlib.contextmanager
def shared_disk(lab: Lab, image: Path) -> Iterator[None]:
    """Both servers mount it at each boot, and reach it without their network. They have one kernel, so locks work."""
    netns.tool(["mkfs.ext4", "-q", str(image), "16M"], subject=str(image))
    device = netns.tool(["losetup", "--find", "--show", str(image)], subject=str(image)).strip()
    try:
        for node in PAIR:
            lab.server(node).path("/etc/systemd/system/shared.service").write_text(MOUNT.format(device=device))
            must(lab, node, "sh", "-c", "systemctl enable --now shared && mkdir -p /mnt/shared/votes && sync -f /etc")
        yield
    finally:
        netns.tool(["losetup", "--detach", device], subject=device)


def choose(lab: Lab, vote: str) -> str:
    """Give the cluster this tiebreaker. Returns the primary, when the other replica is in sync."""
    lab.heal()
    in_order(lab)
    (arbiter, before), _ = replicas(lab)
    if arbiter != ARBITERS[vote]:
        assert arbiter != ARBITERS["witness"], "a witness stays"
        must(lab, "node1", "farmctl", "cluster", "tiebreaker", STORES.get(vote, "none"))
        if vote == "witness":
            invitation = json.loads(must(lab, "node1", "farmctl", "--json", "invite"))["data"]
            must(lab, WITNESS, "farmctl", "join", "--witness", invitation["address"], invitation["token"])
            Farm(lab).wait("its vote counts", lambda: not Farm(lab).status(WITNESS)["problems"], seconds=120)

        def is_written() -> bool:
            """The primary begins a generation when it writes into a new register."""
            first, second = replicas(lab)
            return first == second and first[0] == ARBITERS[vote] and (vote == "none" or first[1] != before)

        Farm(lab).wait("the register is written", is_written, seconds=120)
    return in_order(lab)


def replicas(lab: Lab) -> list[tuple[str, str]]:
    """The kind of arbiter that each server asks, and the generation of its replica."""
    found = (lab.api(node).mirrors().data["mirrors"][0] for node in PAIR)
    return [(one.get("arbiter", "").partition(":")[0], one.get("generation", "")) for one in found]


@contextlib.contextmanager
def counting(lab: Lab, folder: Path) -> Iterator[list[Told]]:
    """One client asks at the VIP. Another one asks on each server in turn, where no cut cable hides a second writer."""
    on_each = (netns.enter(lab.plan.host(node).namespace, [ask_counter("127.0.0.1", PORT)]) for node in PAIR)
    both = "; ".join(" ".join(command) for command in on_each)
    with asking(lab, folder, {"vip": ask_counter(str(VIP), PORT), "servers": f"{{ {both}; }}"}) as told:
        yield told
        in_order(lab)


@contextlib.contextmanager
def without_power(lab: Lab, node: str) -> Iterator[None]:
    lose_power(lab, node)
    try:
        yield
    finally:
        get_power(lab, node)


@contextlib.contextmanager
def without_cable(lab: Lab, node: str) -> Iterator[None]:
    lab.link_down(node, 0)
    try:
        yield
    finally:
        lab.link_up(node, 0)


@contextlib.contextmanager
def configured(lab: Lab, line: str) -> Iterator[None]:
    """The module has one more line meanwhile."""
    must(lab, "node1", "sh", "-c", f"sed -i '1i {line}' {MODULE_TOML} && farmctl apply")
    try:
        in_order(lab)
        yield
    finally:
        must(lab, "node1", "sh", "-c", f"sed -i 1d {MODULE_TOML} && farmctl apply")


def stays_out(lab: Lab, node: str) -> None:
    """It does not run the application, for longer than it ever waits before it takes over."""
    wait_state(lab, node, "WAIT")
    end_s = time.monotonic() + SILENT_PATIENCE_S + 2
    while time.monotonic() < end_s:
        assert state(lab, node).startswith("WAIT")
        assert lab.server(node).run(["systemctl", "is-active", "db"]).returncode != 0
        time.sleep(1)


@pytest.mark.parametrize("harm", [without_power, without_cable])
@rare_case
def test_without_a_tiebreaker_the_primary_goes_on(lab: Lab, tmp_path: Path, harm: Harm) -> None:
    node = choose(lab, "none")
    with counting(lab, tmp_path) as told, harm(lab, other(node)):
        wait_state(lab, node, "ALONE (Ready)")
        go_on(lab, told)


@pytest.mark.parametrize("harm", [without_power, without_cable])
@rare_case
def test_without_a_tiebreaker_the_secondary_says_what_a_person_must_decide(
    lab: Lab, tmp_path: Path, harm: Harm
) -> None:
    node = choose(lab, "none")
    with counting(lab, tmp_path) as told, harm(lab, node):
        why = f"{node} does not answer, and without a tiebreaker nobody knows whether it serves"
        step = "make sure that it is switched off, then run `farmctl recover`"
        wait_said(lab, other(node), why, "written alone is lost", step)
        stays_out(lab, other(node))
        for options in ((), ("--yes",), ("--accept", "stale")):
            refused = lab.server(other(node)).run(["farmctl", "--json", "node", "promote", "db", *options])
            assert refused.returncode == ExitCode.REFUSED
            refusal = json.loads(refused.stderr.splitlines()[-1])["data"]
            assert refusal["finding"] in ("risk-not-accepted", "peer-may-serve")  # Without a cable it has no lease.
        assert state(lab, other(node)) not in SERVES
        if harm is without_power:
            must(lab, other(node), "farmctl", "node", "promote", "db", "--accept", "second-primary")
            go_on(lab, told)


@rare_case
def test_without_a_tiebreaker_a_blocked_port_leads_to_no_second_primary(lab: Lab, tmp_path: Path) -> None:
    node = choose(lab, "none")
    namespace = lab.plan.host(node).namespace
    rules = "type filter hook input priority 0; tcp dport 7800 drop; tcp sport 7800 drop;"
    with counting(lab, tmp_path) as told:
        netns.nft(namespace, f"table inet blocked {{ chain in {{ {rules} }}; }}")
        try:
            wait_said(lab, other(node), "does not reach TCP port 7800", "farmctl node firewall --open")
            refused = lab.server(other(node)).run(["farmctl", "node", "promote", "db", "--accept", "stale"])
            assert (refused.returncode, f"it runs on {node}" in refused.stderr) == (ExitCode.REFUSED, True)
            go_on(lab, told)
        finally:
            netns.nft(namespace, "delete table inet blocked")


@rare_case
def test_while_etcd_is_away_the_primary_goes_on_and_nobody_takes_over(
    lab: Lab, tmp_path: Path, etcd: subprocess.Popen[bytes]
) -> None:
    node = choose(lab, "etcd")
    with counting(lab, tmp_path) as told:
        etcd.send_signal(signal.SIGSTOP)
        try:
            for each in PAIR:
                wait_said(lab, each, "no tiebreaker: if the other node fails now, this one stops serving, too")
            go_on(lab, told)
            with without_power(lab, node):
                stays_out(lab, other(node))
                etcd.send_signal(signal.SIGCONT)
                wait_state(lab, other(node), "ALONE (Ready)")
                go_on(lab, told)
        finally:
            etcd.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("harm", [without_power, without_cable])
@pytest.mark.parametrize("vote", ["etcd", "file", "witness"])
@pytest.mark.rotates(2)
def test_with_a_tiebreaker_the_secondary_takes_over(lab: Lab, tmp_path: Path, vote: str, harm: Harm) -> None:
    node = choose(lab, vote)
    with counting(lab, tmp_path) as told, harm(lab, node):
        wait_state(lab, other(node), "ALONE (Ready)")
        go_on(lab, told)


@rare_case
def test_the_secondary_takes_over_from_a_primary_whose_disk_hangs(lab: Lab, tmp_path: Path) -> None:
    node = choose(lab, "witness")
    with counting(lab, tmp_path) as told, with_frozen_disk(lab, node):
        wait_state(lab, other(node), "ALONE (Ready)", seconds=300)
        go_on(lab, told)


@rare_case
def test_a_manual_takeover_waits_for_a_person(lab: Lab, tmp_path: Path) -> None:
    """SafeKit's `failover="off"`."""
    choose(lab, "witness")
    with configured(lab, 'takeover = "manual"'):
        node = primary(lab)
        with counting(lab, tmp_path) as told, without_power(lab, node):
            wait_said(
                lab, other(node), f"{node} was primary last, and the module has takeover", "farmctl node promote db"
            )
            stays_out(lab, other(node))
            must(lab, other(node), "farmctl", "node", "promote", "db")
            go_on(lab, told)


@rare_case
def test_the_default_primary_gets_the_module_and_gets_it_back(lab: Lab, tmp_path: Path) -> None:
    """SafeKit's `defaultprim`."""
    home = other(choose(lab, "witness"))
    with configured(lab, f'default_primary = "{home}"'), counting(lab, tmp_path) as told:
        wait_state(lab, home, "PRIM (Ready)")
        with without_power(lab, home):
            wait_state(lab, other(home), "ALONE (Ready)")
            go_on(lab, told)
        wait_state(lab, home, "PRIM (Ready)", seconds=180)
        time.sleep(RETURN_S + 2)
        assert state(lab, home) == "PRIM (Ready)"


@rare_case
def test_an_old_replica_serves_only_when_a_person_accepts_the_loss(lab: Lab) -> None:
    def counted() -> list[int]:
        """The next number, and the one that the application found when it started."""
        again = f"until {ask_counter(str(VIP), PORT)} | grep .; do sleep .2; done"
        return [int(word, 16) for word in lab.exec("client1", ["bash", "-c", again], timeout=60).stdout.split()]

    newest = choose(lab, "witness")
    old = other(newest)
    on_both, _ = counted()
    lose_power(lab, old)
    wait_state(lab, newest, "ALONE (Ready)")
    assert counted()[0] > on_both
    with without_power(lab, newest):
        get_power(lab, old)
        wait_said(lab, old, "would be lost", "run `farmctl recover`")
        Farm(lab).wait("it has a lease", lambda: Farm(lab).status(old)["lease"]["valid"])
        refused = lab.server(old).run(["farmctl", "node", "promote", "db"])
        assert refused.returncode == ExitCode.REFUSED
        for words in ("this replica is stale", "would be lost", f"Start {newest} instead", "--accept stale"):
            assert words in " ".join(refused.stderr.split())
        stays_out(lab, old)
        must(lab, old, "farmctl", "node", "promote", "db", "--accept", "stale")
        assert counted()[1] == on_both

    wait_said(lab, newest, "[split-brain]")
    stays_out(lab, newest)
    assert state(lab, old) in SERVES
    must(lab, newest, "farmctl", "mirror", "resync", "db", "--give-up")
    assert in_order(lab) == old
