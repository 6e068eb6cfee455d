# SPDX-License-Identifier: Apache-2.0
"""The settings that all nodes must agree on: as a hash that nodes compare, and as JSON that they store."""

from __future__ import annotations

import hashlib
import json
from dataclasses import fields, is_dataclass, replace
from enum import StrEnum
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any, get_type_hints

from farmd.config.farm.values import Delivery, FarmConfig, Member, Profile, Timing
from farmd.model.cluster.nodes import Role
from farmd.model.cluster.placement import Placed
from farmd.model.cluster.view import ConfigId
from farmd.model.network.rules import Affinity, Group, Protocol, Rule

if TYPE_CHECKING:
    from pydantic import TypeAdapter

AGREED = {
    "farm": "farm",
    "profile": "profile",
    "timing": "timing",
    "delivery": "delivery",
    "virtual_mac": "virtual_mac",
    "gateway": "gateway",
    "port": "port",
    "members": "members",
    "voters": "voters",
    "vips": "vips",
    "groups": "groups",
    "rules": "rules",
    "weights": "weights",
    "drop_without_rule": "drop_without_rule",
    "drain_deadline_s": "drain_deadline_s",
    "outside_vips": "outside_vips",
    "third_vote": "tiebreaker",
    "shared_paths": "shared_paths",
    "floating_vips": "floating_vips",
}
"""The fields of `FarmConfig` that say who serves what, by their keys in stored files, which never change.

They come into force on all nodes at one moment. The other fields need not: a node's own table `[node]`; what is shared
but serves nobody (`[metrics]`, `[health]`, `[notify]`, and the scripts of modules); and `balance`, by which a node
changes only its own weight.
"""
_SINCE = {"third_vote": "", "shared_paths": (), "floating_vips": ()}
"""Fields that were added after the first release, with their defaults. A field at its default is not hashed, so that
nodes of two releases give one file the same id, and keep serving during a rolling upgrade.
"""
_HASHED: dict[type, str] = {
    Timing: "Timing(heartbeat_ns=%s, lease_ns=%s, hold_down_ns=%s, hold_down_max_ns=%s, clock_error=%s)",
    Member: "Member(id=%s, name=%s, role=%s, addresses=%s, weight=%s)",
    Group: "Group(index=%s, name=%s)",
    Rule: "Rule(index=%s, name=%s, vip=%s, protocol=%s, port=%s, affinity=%s, group=%s, last_port=%s)",
    Profile: "<Profile.%s: %r>",
    Delivery: "<Delivery.%s: %r>",
    Role: "<Role.%s: %r>",
    Protocol: "<Protocol.%s: %r>",
    Affinity: "<Affinity.%s: %r>",
}
"""The text that is hashed for each type. All releases must hash the same, whatever the names in Python become."""


def config_id(config: FarmConfig, hash_key: bytes) -> ConfigId:
    """Return a hash, keyed with `hash_key`, of the settings in `config` that all nodes must agree on.

    Two nodes get the same id if and only if they can serve one cluster together.
    """
    values = {key: getattr(config, name) for key, name in AGREED.items()}
    skipped = {"voters", "weights", "outside_vips"} | {key for key in _SINCE if values[key] == _SINCE[key]}
    parts = [value for key, value in values.items() if key not in skipped]
    parts += [sorted(config.voters), [sorted(weights.items()) for weights in config.weights]]
    parts += sorted(map(str, config.outside_vips))
    return ConfigId(_digest(hash_key, parts) or 1)


def placement(config: FarmConfig, hash_key: bytes) -> tuple[Placed, ...]:
    """Return how the filter assigns traffic to buckets: a sorted entry for each rule, and for each VIP's other traffic.

    An entry has VIP, protocol, ports, group, and a digest of the affinity and of `hash_key`.
    """
    affinity_hashes = {affinity: _digest(hash_key, affinity) for affinity in Affinity}
    placed = [
        Placed(f"{rule.vip} {rule.protocol}", rule.ports[0], rule.ports[-1], rule.group, affinity_hashes[rule.affinity])
        for rule in config.placing_rules()
    ]
    without_rule = (0, affinity_hashes[Affinity.CLIENT_IP])
    for vip in config.shared_vips:
        placed.append(Placed(f"{vip} icmp", 0, 0, *without_rule))
        if not config.drop_without_rule:
            placed.append(Placed(f"{vip} other", 0, 0, *without_rule))
    return tuple(sorted(placed))


def hashed_text(value: object) -> str:
    """Return `repr(value)`, but with the fixed type and field names of `_HASHED`, so that all releases hash alike."""
    if isinstance(value, StrEnum):
        return _HASHED[type(value)] % (value.upper().replace("-", "_"), value.value)
    if is_dataclass(value):
        return _rule_text(value) if isinstance(value, Rule) else _record_text(value)
    if isinstance(value, list | tuple):
        items = ", ".join(map(hashed_text, value))
        return f"[{items}]" if isinstance(value, list) else f"({items}{',' * (len(value) == 1)})"
    return repr(value)


def _record_text(value: Any) -> str:
    """Return the text to hash for the dataclass instance `value`, from its template in `_HASHED`."""
    # Unlike `format`, `%` fails if a new field has no place in the text.
    return _HASHED[type(value)] % tuple(hashed_text(getattr(value, field.name)) for field in fields(value))


_rule_text = lru_cache(2048)(_record_text)
"""`_record_text` with a cache: one change hashes its configurations many times, and rules are most of their content."""


def _digest(hash_key: bytes, parts: object) -> int:
    # Keyed, so that nobody learns the hash key by trying: the numbers are shown to people.
    return int.from_bytes(hashlib.blake2b(hashed_text(parts).encode(), digest_size=8, key=hash_key).digest(), "big")


def agreed_text(config: FarmConfig) -> str:
    """Serialize the settings in `config` that all nodes must agree on as JSON. `with_agreed` reads it."""
    return json.dumps(
        {key: _type_adapter(name).dump_python(getattr(config, name), mode="json") for key, name in AGREED.items()}
    )


def with_agreed(own: FarmConfig, text: str) -> FarmConfig:
    """Return the configuration `own` with the agreed settings from `text`, which `agreed_text` wrote.

    Raises ValueError if `text` is damaged, or does not name this node.
    """
    data = _SINCE | json.loads(text)
    agreed = {name: _type_adapter(name).validate_python(data[key], strict=False) for key, name in AGREED.items()}
    me = next((member for member in agreed["members"] if member.id == own.me.id), None)
    # With another name and other addresses, that member is another server, which had this number before.
    if me is None or (me.name != own.me.name and set(me.addresses).isdisjoint(own.me.addresses)):
        raise ValueError(f"{own.me.name} is not in it")
    return replace(own, me=me, **agreed)


@cache
def _type_adapter(field: str) -> TypeAdapter[Any]:
    from pydantic import ConfigDict, TypeAdapter

    hint = get_type_hints(FarmConfig)[field]
    if hint is bytes:
        return TypeAdapter(bytes, config=ConfigDict(ser_json_bytes="hex", val_json_bytes="hex"))
    return TypeAdapter(hint)
