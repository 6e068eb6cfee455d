# SPDX-License-Identifier: Apache-2.0
"""Every element and attribute of SafeKit's `userconfig.xml`, and what farmd does with it.

`check` of a package shows these sentences line by line, and the reader refuses what is `NOT_HERE`: so both always say
the same.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum


class WordEffect(StrEnum):
    """What farmd does with a word."""

    DONE = "done"
    IDLE = "idle"
    """Accepted, and nothing follows from it: farmd has no such need, or does it anyway."""
    NOT_HERE = "not here"
    """Refused, with the alternative."""


@dataclass(frozen=True, slots=True)
class SafeWord:
    """An attribute. `harmless` are values that change nothing, also of one that is `NOT_HERE`."""

    effect: WordEffect
    says: str
    harmless: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SafeTag:
    """An element: what it is for, its attributes, and which elements can be in it."""

    effect: WordEffect
    says: str
    attributes: Mapping[str, SafeWord] = field(default_factory=dict)
    children: tuple[str, ...] = ()


def _supported(says: str) -> SafeWord:
    """Describe an attribute that farmd carries out. `says` tells what it does."""
    return SafeWord(WordEffect.DONE, says)


def _ignored(says: str) -> SafeWord:
    """Describe an attribute that farmd accepts but ignores. `says` tells why."""
    return SafeWord(WordEffect.IDLE, says)


def _unsupported(says: str, *harmless: str) -> SafeWord:
    """Describe an attribute that farmd refuses unless its value is `harmless`. `says` tells the alternative."""
    return SafeWord(WordEffect.NOT_HERE, says, harmless)


_DONE, _IDLE, _NOT = WordEffect.DONE, WordEffect.IDLE, WordEffect.NOT_HERE
_MEMBERSHIP = _ignored("the cluster's own heartbeats tell who is there")
_ANNOUNCE = _ignored("farmd announces VIPs by itself where that is needed")
_COPY = _ignored("the mirror paces, packs and repeats by itself")
_RFS = (
    *("mountoversuffix", "packetsize", "reipacketsize", "ruzone_blocksize", "locktimeout", "sendtimeout", "iotimeout"),
    *("nbrei", "nbremconn", "reitimeout", "reicommit", "reidetail", "reiallowedbw", "namespacepolicy", "checktime"),
    *("checkintv", "allocthreshold", "syncdelta", "roflags"),
)
_IDENT = _supported("the resource's name")
_WHEN = _supported("pre: the application waits for it; both: checked while it runs")
_ACTION = _supported("what follows when it fails")
_EVERY = _supported("how often the check runs")
_PATIENCE = _supported("how long an answer may take")
_TO = SafeTag(
    _DONE,
    "what is checked",
    {
        "addr": _supported("the address; a module is looked up on this node only, whatever is written here"),
        "port": _supported("the port"),
        "interval": _EVERY,
        "timeout": _PATIENCE,
        "local_addr": _supported("an address of the interface"),
        "secure": _ignored("modules are asked on this node, not over the network"),
    },
)

TAGS: dict[str, SafeTag] = {
    "safe": SafeTag(_DONE, "the module", children=("macro", "service")),
    "macro": SafeTag(
        _DONE,
        "a value for %NAME%; `--set NAME=VALUE` replaces it",
        {"name": _supported("its name"), "value": _supported("its value")},
    ),
    "service": SafeTag(
        _DONE,
        "one application",
        {
            "mode": _supported("farm: on every node; light: on one node at a time; mirror: on one of two nodes"),
            "boot": _supported("whether it starts with the node"),
            "boot_delay": _supported("how long it waits then"),
            "failover": _supported("off: only a person makes a new primary"),
            "defaultprim": _supported("the node that gets the module back when both replicas are in sync"),
            "maxloop": _supported("restarts because of failures before the module stops"),
            "loop_interval": _supported("the time in which they are counted"),
            "automatic_reboot": _unsupported(
                "farmd never reboots a node; systemd can: see FailureAction= of the unit", "off"
            ),
        },
        ("farm", "heart", "vip", "rfs", "user", "vhost", "errd", "check", "failover"),
    ),
    "farm": SafeTag(
        _IDLE,
        "the cluster's own heartbeats tell who is there",
        dict.fromkeys(("port", "pulse", "mlost_count", "slost_count"), _MEMBERSHIP),
        ("lan",),
    ),
    "lan": SafeTag(_IDLE, "farm.toml names the networks of heartbeats", {"name": _MEMBERSHIP}),
    "heart": SafeTag(
        _IDLE,
        "the cluster's own heartbeats tell who is there",
        dict.fromkeys(("port", "pulse", "timeout", "permanent_arp"), _MEMBERSHIP),
        ("heartbeat",),
    ),
    "heartbeat": SafeTag(
        _IDLE,
        "farm.toml names the networks of heartbeats",
        dict.fromkeys(("name", "ident", "pulse", "timeout"), _MEMBERSHIP),
    ),
    "rfs": SafeTag(
        _DONE,
        "directories that both nodes have",
        {
            **dict.fromkeys(_RFS, _COPY),
            "async": _ignored("an fsync returns when both disks have it"),
            "mountover": _ignored("of older versions; the directory is always mounted in its place"),
            "acl": _ignored("ACLs are always replicated"),
            "syncat": _unsupported("every write is on both nodes at once, not at certain hours"),
            "scripts": _unsupported("there are no scripts around a resync", "off"),
        },
        ("replicated", "flow"),
    ),
    "flow": SafeTag(_IDLE, "the first address of each node is used", {"name": _MEMBERSHIP}),
    "replicated": SafeTag(
        _DONE,
        "a directory",
        {
            "dir": _supported("its path; if it is the only one, `--set DIRECTORY=...` replaces it"),
            "mode": _ignored("it can be used on the primary only"),
        },
        ("tocheck", "notreplicated"),
    ),
    "tocheck": SafeTag(_IDLE, "a directory without its mount is noticed anyway", {"path": _COPY}),
    "notreplicated": SafeTag(
        _DONE,
        "what stays on its node",
        {"path": _supported("below the directory"), "regexpath": _supported("an ending, such as .*\\.tmp$")},
    ),
    "vip": SafeTag(
        _DONE,
        "virtual IPs and who gets which client",
        {
            "tcpreset": _ignored("connections of a node that stops are kept until they end"),
            "scriptcontrol": _ignored("clients come only after the application is healthy, whatever scripts do"),
        },
        ("interface_list", "loadbalancing_list"),
    ),
    "interface_list": SafeTag(_DONE, "where the VIPs are", children=("interface",)),
    "interface": SafeTag(
        _DONE,
        "the interface that clients come by",
        {
            "check": _ignored("a node whose service network is down takes no new clients by itself"),
            "arpreroute": _ANNOUNCE,
            "arpinterval": _ANNOUNCE,
            "arpelapse": _ANNOUNCE,
            "name": _ignored("farm.toml names the interfaces"),
        },
        ("virtual_interface", "real_interface"),
    ),
    "virtual_interface": SafeTag(
        _DONE,
        "VIPs that all nodes share",
        {
            "type": _ignored("`delivery` in farm.toml says how packets reach the nodes"),
            "addr": _unsupported("the virtual MAC is the cluster's: write virtual_mac in farm.toml"),
        },
        ("virtual_addr",),
    ),
    "real_interface": SafeTag(
        _DONE, "VIPs of one node: the one that has the module's clients", children=("virtual_addr",)
    ),
    "virtual_addr": SafeTag(
        _DONE,
        "a VIP",
        {
            "addr": _supported("its address; if it is empty, `--set VIRTUAL_IP=...`"),
            "where": _ignored("VIPs are on the loopback interface of every node, behind the filter"),
            "check": _supported("stopstart if this node loses the address"),
            "connections": _ignored("`farmctl status` counts connections anyway"),
            "netmask": _ignored("a VIP on the loopback interface needs none"),
        },
    ),
    "loadbalancing_list": SafeTag(_DONE, "who gets which client", children=("group",)),
    "group": SafeTag(
        _DONE, "rules that share weights", {"name": _ignored("the group is named like the module")}, ("cluster", "rule")
    ),
    "cluster": SafeTag(_DONE, "weights", children=("host",)),
    "host": SafeTag(
        _DONE, "a node's weight", {"name": _supported("the node"), "power": _supported("its weight; 0: no clients")}
    ),
    "rule": SafeTag(
        _DONE,
        "traffic that is shared out",
        {
            "virtual_addr": _supported("the VIP; *: all"),
            "port": _supported("the port; *: all"),
            "proto": _supported("tcp or udp; arp: the owner of a client answers its ARP requests anyway"),
            "filter": _supported("on_addr: by client; on_port: by connection; on_ipid: by packet"),
        },
    ),
    "user": SafeTag(
        _DONE,
        "its scripts run",
        {
            "nicestoptimeout": _supported("how long a stop script may take"),
            "forcestoptimeout": _ignored("the second stop has as long as the first"),
            "logging": _ignored("the output of every script is kept"),
            "userlogsize": _ignored("logs are kept within bounds"),
        },
        ("var",),
    ),
    "var": SafeTag(_DONE, "a variable for scripts", {"name": _supported("its name"), "value": _supported("its value")}),
    "vhost": SafeTag(
        _NOT,
        "another host name for the application: write it into the application's configuration, "
        "and with the VIP into /etc/hosts",
        children=("virtualhostname",),
    ),
    "virtualhostname": SafeTag(
        _IDLE, "see <vhost>", dict.fromkeys(("name", "envfile", "when"), _ignored("see <vhost>"))
    ),
    "errd": SafeTag(_DONE, "processes that must run", {"polltimer": _ignored("their end is known at once")}, ("proc",)),
    "proc": SafeTag(
        _DONE,
        "a process or service that must run",
        {
            "name": _supported("its name"),
            "service": _supported("yes: it is a systemd unit"),
            "nameregex": _supported("a regular expression for the name"),
            "argregex": _supported("a regular expression for the command line"),
            "atleast": _supported("how many there must be"),
            "atmax": _supported("how many there can be"),
            "action": _ACTION,
            "restart_services": _supported("only these are restarted"),
            "class": _supported("both: while the application runs; pre: before it"),
            "start_after": _ignored("it is checked when the application has started"),
        },
    ),
    "check": SafeTag(_DONE, "checks", children=("tcp", "ping", "intf", "ip", "custom", "module", "splitbrain")),
    "tcp": SafeTag(
        _DONE, "whether connections are accepted", {"ident": _IDENT, "when": _WHEN, "action": _ACTION}, ("to",)
    ),
    "ping": SafeTag(_DONE, "whether an address answers", {"ident": _IDENT, "when": _WHEN, "action": _ACTION}, ("to",)),
    "intf": SafeTag(_DONE, "whether an interface has a carrier", {"ident": _IDENT, "when": _WHEN}, ("to",)),
    "ip": SafeTag(_DONE, "whether this node has an address", {"ident": _IDENT, "when": _WHEN}, ("to",)),
    "custom": SafeTag(
        _DONE,
        "a script that keeps running and sets its resource by `safekit set`",
        {
            "ident": _IDENT,
            "when": _WHEN,
            "exec": _supported("the script"),
            "arg": _supported("its arguments"),
            "action": _ACTION,
        },
    ),
    "module": SafeTag(_DONE, "another module on this node", {"name": _supported("its name"), "ident": _IDENT}, ("to",)),
    "splitbrain": SafeTag(
        _IDLE,
        "a majority of the cluster's voters decides who serves",
        dict.fromkeys(("ident", "exec", "arg"), _ignored("the cluster's voters are asked")),
    ),
    "to": _TO,
    "failover": SafeTag(
        _DONE,
        "failover rules",
        {
            "extends": _supported("no: without the default rules"),
            "period": _ignored("rules are evaluated whenever a check's state changes"),
            "handle_time": _ignored("a check already has to fail several times in a row"),
        },
    ),
}
"""By element. An element that is not here is an error."""
