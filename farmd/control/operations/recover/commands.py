# SPDX-License-Identifier: Apache-2.0
"""Gives farmd the command behind a step of a plan, and waits for its effect."""

from __future__ import annotations

from dataclasses import replace

from farmd.base.errors import Refused
from farmd.control.operations.clients import Clients
from farmd.control.operations.nodes.undrain import SERVES_S
from farmd.control.operations.progress import Steps, slow_call, wait
from farmd.control.operations.recover.plan import RecoveryAction, RecoveryVerb
from farmd.model.answers import ModuleData
from farmd.model.plans import Consent

_COMMAND_S = 60.0
"""Longer than farmd waits for a mirror's agent."""
_STOP_S = 300.0


def give_command(cluster: Clients, action: RecoveryAction, consent: Consent) -> Steps[None]:
    """Carry out the recovery `action` with `consent`, on the node that `cluster` addresses. Raises FarmError."""
    cluster = replace(cluster, consenter=consent).patient(_COMMAND_S)
    client = cluster.client()
    name = action.module
    match action.verb:
        case RecoveryVerb.ALONE:
            client.ready(action.node, alone=True)
            yield from wait(lambda: client.status().data["lease"]["valid"], SERVES_S, what="a lease")
        case RecoveryVerb.START | RecoveryVerb.ALLOW_BACKUPS:
            client.order_module(name, action.verb)
        case RecoveryVerb.STOP:
            client.order_module(name, "stop")
            yield from wait(lambda: has_ended(client.module(name).data), _STOP_S, what=f"{name} to stop")
        case RecoveryVerb.GIVE_UP:
            client.order_mirror(name, "resync", {"give_up": True})
        case RecoveryVerb.PROMOTE:
            yield from slow_call(lambda: _promote(cluster, action, consent), f"the promotion of {action.node}")
        case RecoveryVerb.DEMOTE | RecoveryVerb.BEGIN_RESTORE | RecoveryVerb.END_RESTORE:
            client.order_mirror(name, action.verb, {})


def has_ended(module: ModuleData) -> bool:
    """Return whether the application of `module` neither runs nor is being started or stopped."""
    return module["state"] in ("STOP", "WAIT") and module["readiness"] != "Transient"


def _promote(cluster: Clients, action: RecoveryAction, consent: Consent) -> None:
    """Make the node of `cluster` the primary of the action's module, accepting the loss that `action` names."""
    client = cluster.client()
    may_be_empty = bool(client.mirror(action.module).data.get("restoring"))
    try:
        client.order_module(action.module, "prim", {"accept": action.accept, "force": may_be_empty})
    except Refused as refusal:
        if (action.accept, refusal.accept) != ("first", "stale"):
            raise
        # The register still names the lost data, which these files are to replace.
        client = replace(cluster, consenter=replace(consent, accept=(*consent.accept, "stale"))).client()
        client.order_module(action.module, "prim", {"accept": "stale", "force": may_be_empty})
