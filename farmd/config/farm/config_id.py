# SPDX-License-Identifier: Apache-2.0
"""Which configuration is this? What nodes must agree on, as a number that they can compare, and as JSON to keep."""

from __future__ import annotations

import hashlib
import json
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING, Any, get_type_hints

from farmd.config.farm.values import FarmConfig
from farmd.model.placement import Placed
from farmd.model.rules import Affinity
from farmd.model.view import ConfigId

if TYPE_CHECKING:
    from pydantic import TypeAdapter

AGREED = (
    "farm",
    "profile",
    "timing",
    "delivery",
    "virtual_mac",
    "gateway",
    "port",
    "members",
    "voters",
    "vips",
    "groups",
    "rules",
    "weights",
    "drop_without_rule",
    "drain_deadline_s",
    "outside_vips",
    "third_vote",
    "shared_paths",
    "floating_vips",
)
"""Fields of `FarmConfig` that say who serves what: they come into force on all nodes at one moment. The others need
not. These are a node's own table `[node]`, and what is shared but serves nobody: `[metrics]`, `[health]`, `[notify]`,
and the scripts of modules."""
_SINCE = {"third_vote": "", "shared_paths": (), "floating_vips": ()}
"""Fields that came after the first release, with their default. There they do not count, so that nodes of two releases
give one file the same number, and a rolling upgrade serves."""


def config_id(config: FarmConfig, hash_key: bytes) -> ConfigId:
    """The number of a configuration: equal on two nodes if and only if these can serve one farm together."""
    apart = {"voters", "weights", "outside_vips"} | {name for name in _SINCE if getattr(config, name) == _SINCE[name]}
    parts = [getattr(config, name) for name in AGREED if name not in apart]
    parts += [sorted(config.voters), [sorted(weights.items()) for weights in config.weights]]
    parts += sorted(map(str, config.outside_vips))
    return ConfigId(_digest(hash_key, parts) or 1)


def placement(config: FarmConfig, hash_key: bytes) -> tuple[Placed, ...]:
    """How the filter finds the bucket of every client that it may accept."""
    ways = {affinity: _digest(hash_key, affinity) for affinity in Affinity}
    found = [
        Placed(f"{rule.vip} {rule.protocol}", rule.ports[0], rule.ports[-1], rule.group, ways[rule.affinity])
        for rule in config.placing_rules()
    ]
    without_rule = (0, ways[Affinity.CLIENT_IP])
    for vip in config.shared_vips:
        found.append(Placed(f"{vip} icmp", 0, 0, *without_rule))
        if not config.drop_without_rule:
            found.append(Placed(f"{vip} other", 0, 0, *without_rule))
    return tuple(sorted(found))


def _digest(hash_key: bytes, parts: object) -> int:
    # Keyed, so that nobody learns the hash key by trying: the numbers are shown to people.
    return int.from_bytes(hashlib.blake2b(repr(parts).encode(), digest_size=8, key=hash_key).digest(), "big")


def agreed_text(config: FarmConfig) -> str:
    """What nodes agree on in `config`, as JSON."""
    return json.dumps({name: _reader(name).dump_python(getattr(config, name), mode="json") for name in AGREED})


def with_agreed(own: FarmConfig, text: str) -> FarmConfig:
    """`own` with what `agreed_text` once said. ValueError if that is damaged, or does not name this node."""
    data = _SINCE | json.loads(text)
    agreed: dict[str, Any] = {name: _reader(name).validate_python(data[name], strict=False) for name in AGREED}
    me = next((member for member in agreed["members"] if member.id == own.me.id), None)
    # With another name and other addresses, that member is another server, which had this number before.
    if me is None or (me.name != own.me.name and set(me.addresses).isdisjoint(own.me.addresses)):
        raise ValueError(f"{own.me.name} is not in it")
    return replace(own, me=me, **agreed)


@cache
def _reader(field: str) -> TypeAdapter[Any]:
    from pydantic import ConfigDict, TypeAdapter

    hint = get_type_hints(FarmConfig)[field]
    if hint is bytes:
        return TypeAdapter(bytes, config=ConfigDict(ser_json_bytes="hex", val_json_bytes="hex"))
    return TypeAdapter(hint)
