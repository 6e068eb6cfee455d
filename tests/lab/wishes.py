# SPDX-License-Identifier: Apache-2.0
"""What the administrator of `tests.lab.administrator` writes into farm.toml, and which keys he leaves alone."""

from __future__ import annotations

import re
from dataclasses import dataclass

from farmd.config.farm.schema import known_keys
from farmd.lab.plan import GATEWAY, GROUP_MAC, VIP, VIRTUAL_MAC
from tests.lab.reloads import DELIVERIES

NODES = ("node1", "node2", "node3", "node4")
SECOND_VIP = "10.77.0.101"
ADDRESSES = ("10.77.0.12", "10.77.0.62")
"""node2 has both; farm.toml names one. The lab writes the first."""
KEY_FILES = ("farm.key", "other.key")
"""Both have the same keys."""
SOCKETS = ("api.sock", "other.sock")
PASSWORD_FILE = "mail.password"
OTHER_MACS = (bytes.fromhex("02fa00000010"), bytes.fromhex("03fa00000010"))
"""Virtual MACs beside the lab's own: for delivery `flood`, and for `multicast`."""
_DAY_S = 86_400


@dataclass(frozen=True)
class Wishes:
    """What farm.toml says beside what the lab wrote."""

    weight: int = 100
    group_weight: int = 100
    affinity: str = "client-ip"
    limits: bool = False
    group: bool = False
    rule: bool = False
    vip: bool = False
    timing: str = "default"
    balance: str = "load"
    delivery: str = "flood"
    other_mac: bool = False
    gateway: bool = False
    drop_without_rule: bool = True
    drain_deadline_s: int = _DAY_S
    port: int = 4804
    voters: tuple[str, ...] = ()
    key_file: str = KEY_FILES[0]
    metrics: int = 0
    """Its port; 0: none."""
    health: int = 0
    notify: bool = False
    login: bool = False
    tiebreaker: str = ""
    names_interface: bool = True
    socket: str = SOCKETS[0]
    address: str = ADDRESSES[0]
    absent: str = ""

    @property
    def virtual_mac(self) -> bytes | None:
        """None in delivery `directed`."""
        macs = OTHER_MACS if self.other_mac else (VIRTUAL_MAC, GROUP_MAC)
        return dict(zip(("flood", "multicast"), macs, strict=True)).get(self.delivery)

    def written(self, text: str) -> str:
        """`text`, the lab's farm.toml of one server, as it is wished."""
        text = text.replace('name = "node2"\nnumber', f'name = "node2"\nweight = {self.weight}\nnumber')
        text = text.replace('affinity = "client-ip"\n', f'affinity = "{self.affinity}"\n')
        text = text.replace('timing = "default"', f'timing = "{self.timing}"')
        text = text.replace('balance = "load"', f'balance = "{self.balance}"')
        text = text.replace(f'key_file = "{KEY_FILES[0]}"', f'key_file = "{self.key_file}"')
        text = text.replace(f'"{ADDRESSES[0]}"', f'"{self.address}"')
        text = text.replace(DELIVERIES["flood"], self._farm_keys())
        text = text.replace(f'/{SOCKETS[0]}"', f'/{self.socket}"')
        if not self.names_interface:
            text = text.replace('interfaces = ["eth0"]\n', "")
        if self.limits:  # So high that no client of the lab is refused.
            text = text.replace("port = 80\n", "port = 80\nclient_limits = { connections = 10000 }\n")
        if self.group:
            text = text.replace("port = 80\n", 'port = 80\ngroup = "web"\n') + '\n[[group]]\nname = "web"\n'
        if self.absent:
            text, count = re.subn(rf'\[\[member\]\]\nname = "{self.absent}"\n([^\[\n].*\n)*', "", text)
            assert count == 1
        return text + self._more_tables()

    def _farm_keys(self) -> str:
        text = f'delivery = "{self.delivery}"\nport = {self.port}\ndrain_deadline_s = {self.drain_deadline_s}\n'
        text += f"drop_without_rule = {str(self.drop_without_rule).lower()}\n"
        if self.virtual_mac is not None:
            text += f'virtual_mac = "{self.virtual_mac.hex(":")}"\n'
        if self.gateway:
            text += f'gateway = "{GATEWAY}"\n'
        if self.tiebreaker:
            text += f'third_vote = "{self.tiebreaker}"\n'
        if voters := [name for name in self.voters if name != self.absent]:
            text += f"voters = {voters}\n".replace("'", '"')
        return text

    def _more_tables(self) -> str:
        text = f'\n[[group]]\nname = "default"\nweights = {{ node1 = {self.group_weight} }}\n'
        if self.rule:
            text += f'\n[[rule]]\nname = "more"\nvip = "{VIP}"\nprotocol = "udp"\nport = 53\n'
        if self.vip:
            text += f'\n[[vip]]\naddress = "{SECOND_VIP}"\n\n[[rule]]\nname = "second"\nvip = "{SECOND_VIP}"\n'
            text += 'protocol = "tcp"\nport = 80\n'
        for table, port in (("metrics", self.metrics), ("health", self.health)):
            if port:
                text += f'\n[{table}]\nlisten = "127.0.0.1:{port}"\n'
        if self.notify or self.login:
            text += '\n[notify]\nmail = ["ops@example.com"]\nsmtp = "127.0.0.1:2525"\nsender = "farm@example.com"\n'
            text += 'webhooks = ["http://127.0.0.1:2580/hook"]\n'
        if self.login:
            text += f'user = "farm"\npassword_file = "{PASSWORD_FILE}"\n'
        return text


_EITHER = (False, True)
CHOICES: dict[str, tuple[str, tuple[object, ...]]] = {
    "a weight": ("weight", (50, 100, 200)),
    "a weight in a group": ("group_weight", (50, 100, 200)),
    "an affinity": ("affinity", ("client-ip", "client-network", "client-ip-port")),
    "the limits of clients": ("limits", _EITHER),
    "a group": ("group", _EITHER),
    "a rule": ("rule", _EITHER),
    "a VIP": ("vip", _EITHER),
    "the timing": ("timing", ("default", "fast")),
    "the balancing": ("balance", ("load", "fixed")),
    "the delivery": ("delivery", tuple(DELIVERIES)),
    "the gateway": ("gateway", _EITHER),
    "packets without a rule": ("drop_without_rule", _EITHER),
    "the deadline of drains": ("drain_deadline_s", (_DAY_S, 2 * _DAY_S)),
    "the port": ("port", (4804, 4900)),
    "a server's address": ("address", ADDRESSES),
    "the voters": ("voters", ((), NODES[:1], NODES[:3])),
    "the key file": ("key_file", KEY_FILES),
    "the metrics": ("metrics", (0, 4805, 4815)),
    "the health URLs": ("health", (0, 4806, 4816)),
    "who is notified": ("notify", _EITHER),
    "the login for mail": ("login", _EITHER),
    # Only a farm of two asks the store. This one has to agree on it all the same.
    "the tiebreaker": ("tiebreaker", ("", "etcd://127.0.0.1:2379")),
    "the interfaces": ("names_interface", _EITHER),
}
"""By duty: the wish that it changes, and the values to choose from."""
UNAGREED = frozenset({"balance", "limits", "key_file", "metrics", "health", "notify", "login", "names_interface"})
"""Wishes that need no view: each node follows them by itself."""
LEFT_ALONE = {
    "farm.name": "another name is refused",
    "farm.profile": "only a farm of two has another one; tests/lab/test_reload.py changes it there",
    **dict.fromkeys(("farm.heartbeat_ms", "farm.lease_ms"), "tests/lab/test_timing.py changes it"),
    **dict.fromkeys(("farm.bgp", "node.routing_socket"), "it needs a router; tests/lab/test_bgp.py changes it"),
    **dict.fromkeys(
        ("farm.heal_after", "farm.compare_every", "farm.backed_up_elsewhere", "rule.disposable", "rule.replicated"),
        "it is about databases and applications, and this lab has none",
    ),
    "member.lost": "farmd writes it",
    "member.name": "the lab finds a server by its name",
    "member.number": "a server with another number needs a new engine, which resets its connections",
    "member.role": "a node that becomes a witness has to end its connections",
    "vip.on_host": "it is for delivery external, and a change to that resets connections",
    **{f"shared.{key}": "tests/lab/test_sync.py changes it" for key in known_keys("shared")},
    "node.name": "another server's name is refused",
    **dict.fromkeys(
        ("node.attach_mode", "node.engine_socket", "node.pin_dir", "node.state_dir"),
        "the manual lists it among the changes that end connections",
    ),
}
"""Keys of farm.toml that no duty changes, and why."""
