# SPDX-License-Identifier: Apache-2.0
"""Has a module's standby, or else its primary, make a backup now, and waits for the result."""

from __future__ import annotations

from farmd.base.envelope import envelope
from farmd.base.findings.catalogue import restoring
from farmd.config.module.values import ModuleConfig
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import Progress, Steps, retry, wait
from farmd.control.operations.restore.pair import pair_states
from farmd.control.operations.restore.tasks import ANSWER_S
from farmd.model.answers import BackupData

_POLL_S = 0.5


def back_up_now(cluster: Clients, module: ModuleConfig, *, ready_within_s: float = 0.0) -> Steps[None]:
    """Make a backup of `module` with the data of this moment or later. Raises FarmError if none is made.

    Its nodes get `ready_within_s` to take the order, as they need after a change of the configuration.
    """
    name = module.name
    if module.pair is None or module.pair.backup is None:
        raise restoring.NO_BACKUP_COMMAND.error(module=name)
    nodes = module.pair.nodes

    def ask() -> tuple[str, BackupData]:
        maker = _maker(cluster, name, nodes)
        return maker, cluster.patient(ANSWER_S).on(maker).client().back_up(name).data

    maker, asked = retry(ask, ready_within_s, lambda _: True, _POLL_S)
    client = cluster.patient(ANSWER_S).on(maker).client()
    backup = asked
    yield Progress("backup", f"{maker} clones its replica of {name}, and runs the backup command", maker)

    def has_ended() -> bool:
        nonlocal backup
        backup = client.module(name).data.get("backup", backup)
        return not backup.get("asked")

    # A backup and a drill that run already come first.
    within_s = 3 * module.pair.backup.timeout_s + ANSWER_S
    is_over = yield from wait(has_ended, within_s, what=f"the backup of {name}", every_s=_POLL_S)
    if not is_over or backup["failure"] or backup.get("answers", 0) <= asked.get("answers", 0):
        cause = backup["failure"] or "it was cut off, as by a failover or a restart of farmd"
        raise restoring.BACKUP_NOT_MADE.error(module=name, cause=cause, maker=maker)
    text = f"{name} is backed up, with the data of {backup['at']}"
    yield Progress("done", text, maker, outcome="done", kind="result", answer=envelope("Backup", backup, node=maker))


def _maker(cluster: Clients, module: str, nodes: tuple[str, ...]) -> str:
    """Return the one of `nodes` that is the ready standby of `module`, or else its primary. Raises FarmError."""
    states = pair_states(cluster, module, nodes)
    for node, state in states.items():
        if (state.module["state"], state.module["readiness"]) == ("SECOND", "Ready"):
            return node
    for node, state in states.items():
        if state.is_primary:
            return node
    raise restoring.BACKUP_NEEDS_REPLICA.error(module=module)
