# SPDX-License-Identifier: Apache-2.0
"""The table of the comparison with keepalived: pieces of keepalived.conf, faults, and who must serve after each.

In all texts, %N is a short name, %I and %J are numbers, %V and %W are VIPs, and %D is a folder, all the scenario's own.
Commands run in that folder; `n1`, `n2`, `c1` and `sw` run theirs on a node, the client or the switch.
Every scenario begins and ends with node1 as master.
"""

from __future__ import annotations

from dataclasses import dataclass

from farmd.config.keepalived.claims import Carried, Unneeded

ONE = ("node1",)
TWO = ("node2",)
EITHER = ("node1", "node2")
NOBODY = ("",)


@dataclass(frozen=True)
class Step:
    command: str
    serves: tuple[str, ...]
    """Who may then answer the client."""
    holds: str = ""
    """A command that must then succeed."""
    farmd_serves: tuple[str, ...] = ()
    because: str = ""
    """If farmd's clients get something else: the words in which the guide says why."""


@dataclass(frozen=True)
class Scenario:
    name: str
    shows: list[Carried | Unneeded]
    conf: str
    steps: list[Step]
    setup: str = ""


def block(head, *lines):
    return "\n".join([f"{head} {{", *lines, "}\n"])


def instance(*lines, second=False, priority="@node1 priority 150", vip="", interface="eth0"):
    name, number, address = ("%Nb", "%J", "%W/24") if second else ("%N", "%I", "%V/24")
    vips = block("virtual_ipaddress", vip or address)
    return block(
        f"vrrp_instance {name}", f"interface {interface}", f"virtual_router_id {number}", priority, vips, *lines
    )


def group(*lines, members=(), **options):
    head = block("vrrp_sync_group %Ng", block("group", "%N", "%Nb", "nowhere"), *lines)
    return head + instance(*members, **options) + instance(*members, second=True, **options)


def script(*lines, command="/usr/bin/test ! -e %D/${_INSTANCE}", name="%N"):
    """By default it fails on a node while the folder has a file of that node's name."""
    return block(f"vrrp_script {name}", f'script "{command}"', "timeout 10", *lines)


def tracks(kind="script", *entries):
    return block(f"track_{kind}", *(entries or ["%N"]))


def tracked_file(*lines):
    return block("track_file %N", "file %D/${_INSTANCE}", *lines)


def process(*lines):
    return block("vrrp_track_process %N", *lines)


def moves(fault="touch node1", repair="rm node1"):
    return [Step(fault, TWO), Step(repair, ONE)]


def stays(fault="touch node1", repair="rm node1"):
    return [Step(fault, ONE), Step(repair, ONE)]


def program(name, text):
    return f"cat >{name} <<'END'\n#!/bin/sh\n{text}\nEND\nchmod 755 {name}\n"


def sleeper(node, arguments="9000"):
    """Start a process with a name of its own: all nodes see all processes."""
    name = f"%Nnode{node}"
    return f"ln -sf /bin/sleep {name}; n{node} setsid -f sh -c 'echo $$ >pid{node}; exec %D/{name} {arguments}'\n"


def told(node, *calls):
    """Whether these are all calls since the file was emptied. keepalived runs those of one change side by side."""
    return f"""[ "$(LC_ALL=C sort calls-node{node} | tr '\\n' ,)" = "{"".join(f"{one}," for one in sorted(calls))}" ]"""


def only_on(node, command):
    return f'[ -n "$(n{node} {command})" ] && [ -z "$(n{3 - node} {command})" ]'


CABLES = "for n in n1 n2; do $n ip link add %N up type veth peer name %Nx; $n ip link set %Nx up; done\n"
PULL = ("n1 ip link set %Nx down", "n1 ip link set %Nx up")
SLEEPERS = sleeper(1) + sleeper(2)
KILL = ("kill $(cat pid1)", sleeper(1))
WRITE = ("echo 1 >node1", "echo 0 >node1")
OWNER = "@node1 priority 255"
FORGET = ": >calls-node1; : >calls-node2; "
REVIVE = program(
    "revive",
    "[ -e /proc/$(cat %D/pid-$1 || echo none)/exe ] && exit\n"
    "setsid sleep 9000 <&- >/dev/null 2>&1 &\necho $! >%D/pid-$1",
)
LIVES = "[ -e /proc/$(cat {})/exe ]".format


def routed(node):
    asked = ("ip route show 10.98.%I.0/24", "ip -6 route show fd98:%I::/64", "ip rule show pref 16384 table %I")
    return " && ".join(only_on(node, one) for one in asked)


CLOCK = Scenario("the clock", [], script("weight -60", "fall 4", "rise 4") + instance(tracks()), moves() * 3)
"""It moves later than any other would. So when it has moved, a VIP that is still in its place has stayed."""

SCRIPTS = [
    Scenario(
        "a script fails on one node, then on both",
        [Carried.INSTANCE, Carried.VIP, Carried.PRIORITY, Carried.CHECKS, Carried.SCRIPT, Unneeded.INIT_FAIL],
        script("init_fail") + instance(tracks()),
        [Step("touch node1", TWO), Step("touch node2", NOBODY), Step("rm node1 node2", ONE)],
    ),
    Scenario(
        "a weight only shifts the priority",
        [Carried.WEIGHT, Unneeded.OVERRIDDEN],
        script("weight 1", "weight 60") + instance(tracks()),
        [Step("touch node1", TWO), Step("touch node2", ONE), Step("rm node1 node2", ONE)],
    ),
    Scenario(
        "a script that is listed twice counts once",
        [Unneeded.REPEATED],
        script() + instance(tracks("script", "%N weight -30", "%N weight -40")),
        stays(),
    ),
    Scenario(
        "a reversed weight counts while the script passes",
        [Carried.REVERSED],
        script("weight 60 reverse", command="/usr/bin/test -e %D/${_INSTANCE}") + instance(tracks()),
        moves(),
    ),
    Scenario(
        "a fault that is shorter than fall or interval moves nothing",
        [Carried.PACE],
        script("fall 100") + script("interval 1000", name="%Nb") + instance(tracks("script", "%N", "%Nb")),
        stays(),
    ),
    Scenario(
        "a script that hangs has failed",
        [Carried.TIMEOUT],
        script("timeout 3", command="%D/hang ${_INSTANCE}") + instance(tracks()),
        moves(),
        program("hang", "[ ! -e %D/$1 ] || exec sleep 600"),
    ),
    Scenario(
        "a script runs as its user",
        [Carried.USER],
        script("user nobody", command="/usr/bin/test -r %D/${_INSTANCE}") + instance(tracks()),
        moves("chmod 600 node1", "chmod 644 node1"),
        "touch node1 node2",
    ),
    Scenario(
        "no shell reads the line",
        [Carried.NO_SHELL],
        script(command="/bin/echo | test ! -e %D/${_INSTANCE}") + instance(tracks()),
        stays(),
    ),
    Scenario(
        "a redirection opens a file",
        [Carried.REDIRECTION],
        script(command="<%D/${_INSTANCE}") + instance(tracks()),
        moves("rm node1", "touch node1"),
        "touch node1 node2",
    ),
    Scenario(
        "what is not both defined and tracked does not count",
        [Unneeded.UNDEFINED, Unneeded.UNUSED],
        script()
        + tracked_file("weight 0")
        + block("vrrp_track_file %Nb", "file %D/node1")
        + process("process none")
        + instance(tracks("script", "nowhere")),
        stays("echo 1 >node1"),
    ),
    Scenario(
        "with nopreempt the VIP does not go back",
        [Carried.PREEMPTION, Unneeded.STATE],
        script() + instance(tracks(), "state BACKUP", "nopreempt"),
        [
            Step("touch node1", TWO),
            Step("rm node1", TWO),
            Step("", TWO),
            Step("touch node2", ONE),
            Step("rm node2", ONE),
        ],
    ),
    Scenario(
        "state MASTER overrides nopreempt",
        [Unneeded.ALWAYS_PREEMPTS],
        script() + instance(tracks(), "@node1 state MASTER", "nopreempt", "@node1 preempt_delay 900"),
        moves(),
    ),
    Scenario(
        "a better node waits for preempt_delay",
        [Carried.PREEMPT_DELAY],
        script("weight -60") + instance(tracks(), "preempt_delay 20"),
        [Step("touch node1", ONE), Step("rm node1", ONE)],
    ),
    Scenario(
        "notify scripts get the same arguments",
        [Carried.HOOK],
        script()
        + script("weight -60", command="/usr/bin/test ! -e %D/slow-${_INSTANCE}", name="%Nb")
        + instance(
            tracks("script", "%N", "%Nb"),
            """notify_master "%D/note ${_INSTANCE} 'is master'" """,
            'notify_master "%D/note ${_INSTANCE} ignored"',
            'notify_backup "%D/note ${_INSTANCE} backup"',
            'notify_fault "%D/note ${_INSTANCE} fault"',
            'notify "%D/note ${_INSTANCE}"',
        ),
        [
            Step(FORGET + "touch node1", TWO, told(1, "fault", "INSTANCE %N FAULT 150")),
            Step(
                FORGET + "rm node1",
                ONE,
                told(1, "backup", "INSTANCE %N BACKUP 150", "is master", "INSTANCE %N MASTER 150"),
            ),
            Step(FORGET + "touch slow-node1", TWO, told(1, "backup", "INSTANCE %N BACKUP 90")),
            Step(FORGET + "rm slow-node1", ONE, told(2, "backup", "INSTANCE %N BACKUP 100")),
        ],
        program("note", 'node=$1; shift; echo "$*" >>%D/calls-$node'),
    ),
    Scenario(
        "a daemon that a check starts lives on",
        [],
        script(command="%D/revive ${_INSTANCE}") + instance(tracks()),
        [Step("kill $(cat pid-node1)", ONE, LIVES("pid-node1")), Step("cp pid-node1 kept", ONE, LIVES("kept"))],
        REVIVE,
    ),
    Scenario(
        "a daemon that a notify script starts lives on",
        [],
        script() + instance(tracks(), 'notify_master "%D/revive ${_INSTANCE}"'),
        [Step("rm -f pid-node2; touch node1", TWO, LIVES("pid-node2")), Step("rm node1", ONE, LIVES("pid-node2"))],
        REVIVE,
    ),
]

TRACKING = [
    Scenario(
        "a tracked interface loses its carrier",
        [Carried.INTERFACE],
        instance(tracks("interface")),
        moves(*PULL),
        CABLES,
    ),
    Scenario(
        "the own interface has no weight",
        [Unneeded.TRACKS_OWN_INTERFACE],
        instance(tracks("interface", "@node2 eth0 weight 60")),
        [Step("", ONE)],
    ),
    Scenario(
        "a process ends",
        [Carried.PROCESS],
        process("process %N${_INSTANCE}") + instance(tracks("process")),
        moves(*KILL),
        SLEEPERS,
    ),
    Scenario(
        "a process has other arguments",
        [Carried.PROCESS_ARGUMENTS],
        process("process %D/%N${_INSTANCE} 9000", "param_match partial") + instance(tracks("process")),
        moves(f"{KILL[0]}; {sleeper(1, '90001')}", sleeper(1, "9000 1")),
        SLEEPERS,
    ),
    Scenario(
        "processes are too few, then too many",
        [Carried.PROCESS_COUNT],
        process("process %N${_INSTANCE}", "quorum 2", "quorum_max 2") + instance(tracks("process")),
        moves(*KILL) + moves(f"cp pid1 former; {sleeper(1)}", "kill $(cat former)"),
        SLEEPERS * 2,
    ),
    Scenario(
        "only the first number of a file counts",
        [Carried.FILE],
        tracked_file("weight 0") + instance(tracks("file")),
        moves("echo 0x1f >node1", r"printf '0\n1\n' >node1") + moves("echo -2 >node1"),
    ),
    Scenario("a file has a weight", [], tracked_file("weight -60") + instance(tracks("file")), moves(*WRITE)),
    Scenario(
        "routes and rules follow the VIP, and come back after a removal or a link flap",
        [Carried.ROUTE, Carried.RULE],
        instance(
            block("virtual_routes", "src %V to 10.98.%I.0/24 gw 10.77.0.254", "fd98:%I::/64 dev %N"),
            block("virtual_rules", "from 10.98.%I.0/24 table %I"),
        ),
        [
            Step("n1 ip link set %N down", TWO, routed(2)),
            Step("n1 ip link set %N up", ONE, routed(1)),
            Step("n1 ip route del 10.98.%I.0/24; n1 ip rule del table %I || true", ONE, routed(1)),
            Step("n1 ip link set %N down; n1 ip link set %N up", ONE, routed(1)),
        ],
        CABLES,
    ),
    Scenario(
        "an excluded IPv6 address moves along",
        [],
        script() + instance(tracks(), block("virtual_ipaddress_excluded", "fd77::%I/64")),
        [
            Step("touch node1", TWO, "c1 curl -sm1 --noproxy '*' http://[fd77::%I]/ | grep node2"),
            Step("rm node1", ONE, "c1 curl -sm1 --noproxy '*' http://[fd77::%I]/ | grep node1"),
        ],
    ),
    Scenario(
        "one member takes its group along",
        [Carried.SYNC_GROUP, Unneeded.NO_MEMBER],
        script()
        + block("vrrp_sync_group %Ng", block("group", "%N", "%Nb", "nowhere"), 'notify "%D/note ${_INSTANCE}"')
        + instance()
        + instance(tracks(), second=True),
        [Step(FORGET + "touch node1", TWO, told(2, "GROUP %Ng MASTER 0")), Step("rm node1", ONE)],
        program("note", 'node=$1; shift; echo "$*" >>%D/calls-$node'),
    ),
    Scenario(
        "a group's own weighted script counts", [Carried.GROUP_WEIGHT], script("weight -60") + group(tracks()), moves()
    ),
    Scenario(
        "a member's weighted script does not",
        [Unneeded.WEIGHT_IN_MEMBER],
        script("weight -60") + group(members=[tracks()]),
        stays(),
    ),
    Scenario(
        "with sync_group_tracking_weight it does",
        [Carried.MEMBER_WEIGHTS],
        script("weight -60") + group("sync_group_tracking_weight", members=[tracks()]),
        moves(),
    ),
    Scenario(
        "a member's file loses its default weight",
        [Carried.WITHOUT_WEIGHT],
        tracked_file() + group(members=[tracks("file")]),
        moves(*WRITE),
    ),
    Scenario(
        "a member's interface keeps its weight",
        [],
        group(members=[tracks("interface", "%N weight -60")]),
        [Step(PULL[0], TWO), Step("n2 ip link set %Nx down", ONE), Step(f"{PULL[1]}; n2 ip link set %Nx up", ONE)],
        CABLES,
    ),
    Scenario(
        "a member's process keeps its weight",
        [],
        process("process %N${_INSTANCE}", "weight -60") + group(members=[tracks("process")]),
        moves(*KILL),
        SLEEPERS,
    ),
    Scenario(
        "state MASTER without a priority means 255, where weights do not count",
        [Unneeded.WEIGHT_IN_OWNER],
        script("weight -200")
        + instance(tracks(), tracks("interface", "%N weight -200"), priority="@node1 state MASTER"),
        stays(f"touch node1; {PULL[0]}", f"rm node1; {PULL[1]}"),
        CABLES,
    ),
    Scenario(
        "at priority 255 a group's script loses its weight",
        [Carried.WITHOUT_WEIGHT],
        script("weight -1") + group(tracks(), priority=OWNER),
        moves(),
    ),
]

GARP = (
    "garp_master_delay 1", "garp_master_repeat 2", "garp_master_refresh 5", "garp_master_refresh_repeat 1",
    "garp_lower_prio_delay 1", "garp_lower_prio_repeat 1",
)  # fmt: skip
MISLEAD = "c1 ip neigh replace %V lladdr $(n2 cat /sys/class/net/eth0/address) nud reachable dev eth0"


def ports(change, *names):
    return "; ".join(f"sw ip link set {name} {change}" for name in names)


NETWORK = [
    Scenario(
        "a neighbour with a long ARP cache has missed the announcement",
        [Unneeded.ANNOUNCEMENTS, Unneeded.OWN_SETTING],
        block(
            "global_defs",
            "router_id lab\nmax_auto_priority -1\nvrrp_priority -5\nscript_user root",
            "vrrp_version 2\nvrrp_mcast_group4 224.0.0.19\nvrrp_skip_check_adv_addr",
            *(f"vrrp_{line}" for line in GARP),
        )
        + instance(*GARP, "debug 0", "promote_secondaries"),
        [Step(MISLEAD, ONE), Step(MISLEAD, ONE)],
        "n=net.ipv4.neigh.eth0; c1 sysctl $n.base_reachable_time_ms=14400000 $n.delay_first_probe_time=14400",
    ),
    Scenario(
        "the VIP's network dies, and keeps its carrier",
        [Unneeded.VRRP],
        instance(block("authentication", "auth_type PASS", "auth_pass lab"), "@node1 mcast_src_ip 10.77.0.11"),
        moves(ports("nomaster", "n1.0"), ports("master br0", "n1.0")),
    ),
    Scenario(
        "the interface of the adverts loses its carrier",
        [Carried.OWN_INTERFACE],
        instance(interface="eth1", vip="%V/24 dev eth0"),
        moves(ports("down", "n1.1"), ports("up", "n1.1")),
    ),
    Scenario(
        "with dont_track_primary that is no fault",
        [Carried.UNTRACKED_INTERFACE],
        instance("dont_track_primary", interface="eth1", vip="%V/24 dev eth0")
        + instance(interface="eth1", vip="10.77.0.%J/24 dev eth0", second=True),
        [
            Step(ports("down", "n1.1", "n2.1"), EITHER, "! c1 curl -sm1 --noproxy '*' http://10.77.0.%J/"),
            Step(ports("up", "n1.1", "n2.1"), ONE),
        ],
    ),
    Scenario(
        "the master is lost, and then the third voter",
        [Unneeded.VRRP, Unneeded.ADVERTS],
        instance(
            "version 3\nadvert_int 1\naccept\ncheck_unicast_src\nskip_check_adv_addr",
            "@node1 unicast_src_ip 10.77.0.11",
            block("unicast_peer", "@node1 10.77.0.12", "@node2 10.77.0.11"),
        ),
        [
            Step(ports("down", "n1.0", "n1.1"), TWO),
            Step(ports("down", "n3.0", "n3.1"), TWO, farmd_serves=NOBODY, because="A node without a quorum has no VIP"),
            Step(ports("up", "n1.0", "n1.1", "n3.0", "n3.1"), EITHER),
            Step("", ONE),
        ],
    ),
]

LABS = {"scripts": [[CLOCK, *SCRIPTS]], "tracking": [[CLOCK, *TRACKING]], "network": [[one] for one in NETWORK]}
"""For each lab, its turns. The scenarios of a turn run side by side."""
