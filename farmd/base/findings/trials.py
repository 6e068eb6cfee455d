# SPDX-License-Identifier: Apache-2.0
"""What a standby's drills and backups say about it, for `status` and the console. Pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from farmd.model.answers import ModuleData, TrialData


def failure_of(trial: TrialData) -> str:
    """Return why the standby would not serve, according to its drill `trial`; "" if nothing says so.

    What release f4aa1ade has stored lacks the key `failure`.
    """
    return trial.get("failure", "" if trial["good"] else trial["text"])


def drill_summary(module: ModuleData, when: Callable[[str], str]) -> str:
    """Return a sentence on when the standby of `module` last passed its drill, or why it has not; "" for no standby.

    `when` words a time.
    """
    trial = module.get("trial")
    if trial is None or module["state"] != "SECOND":
        return ""
    name = module["name"]
    if cause := trial.get("impossible"):
        state = "has run it, but can have no drill" if trial.get("has_served") else "was never tried"
        return f"the standby of {name} {state}: {cause}. `farmctl module drill {name}` switches there and back"
    passed_at = trial.get("passed_at", trial["at"] if trial["good"] else "")
    if failure_of(trial):
        text = f"the standby of {name} has failed its drill"
        text += f", and last passed it {when(passed_at)}" if passed_at else ""
    elif trial.get("lacks_data"):
        text = f"the standby of {name} cannot pass its drill while data lie outside the mirror"
    elif passed_at:
        text = f"the standby of {name} last passed its drill {when(passed_at)}"
    else:
        text = f"the standby of {name} has not passed a drill yet"
    if trial["running"]:
        return f"{text}; one is running"
    if trial.get("automatic") is False:
        return f'{text}. For drills after each change, set trial = "auto" with `farmctl module edit {name}`'
    return text


def backup_summary(module: ModuleData, when: Callable[[str], str]) -> str:
    """Return a sentence on the last good backup of `module`. `when` words a time.

    The result is "" without a backup command, and on the standby, which would say the same.
    """
    backup = module.get("backup")
    if backup is None or module["state"] == "SECOND":
        return ""
    if backup.get("held"):
        return f"{module['name']} makes no backup until its data are restored or confirmed"
    if not backup["at"]:
        return f"{module['name']} has no good backup yet"
    return f"the last good backup of {module['name']} was taken {when(backup['at'])}"
