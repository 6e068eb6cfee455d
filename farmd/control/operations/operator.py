# SPDX-License-Identifier: Apache-2.0
"""What an operation may ask of the person who started it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from farmd.base.errors import Refused
from farmd.base.findings.catalogue.module_commands import MIRROR_PORT_CLOSED
from farmd.model.network.rules import Affinity

if TYPE_CHECKING:
    from farmd.config.module.values import ModuleConfig

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Operator:
    """The offers and choices beside a plan. Consent to the plan itself comes from `Clients.agree`."""

    choose_affinity: Callable[[], Affinity | None]
    """Asks whether the site keeps sessions on its nodes. None if they cannot be asked, or do not want to be."""
    offer_mirror_port: Callable[[Sequence[str], int], None]
    """Offers to open a mirror's port in the firewalls of its two nodes."""
    offer_module_ports: Callable[[Path, str], None]
    """Offers to open the ports of a module. Takes the farm.toml beside which it lies, and its name."""
    check_containers: Callable[[ModuleConfig], None] = lambda _: None
    """Raises Refused if a new mirror module's containers on the person's node keep data outside its directories."""
    offer_switchover: Callable[[str, str], bool] = lambda _module, _standby: False
    """Offers to switch a module to its standby and back. Returns whether that was done."""


def plan_with_open_port(operator: Operator, plan: Callable[[], T]) -> T:
    """Return the result of `plan`. If a mirror's closed port refuses it, offer to open the port, and plan again."""
    try:
        return plan()
    except Refused as error:
        if not MIRROR_PORT_CLOSED.matches(error):
            raise
        operator.offer_mirror_port(error.values["nodes"], error.values["mirror_port"])
        return plan()
