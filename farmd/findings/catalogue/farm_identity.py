# SPDX-License-Identifier: Apache-2.0
"""Why an engine refuses a farm.toml that would make a second farm."""

from farmd.findings.finding import refusal

UNNAMED_MEMBER_SERVES = refusal(
    "unnamed-member-serves",
    "{path}",
    "it does not name member {number} ({address}), which serves in this farm",
    "Give this server the farm.toml of the others",
)
FARM_RENAMED = refusal(
    "farm-renamed",
    "farm {farm}",
    "it cannot be called {new_name} while it serves",
    'Write `name = "{farm}"` in [farm] again. Or rename it, which interrupts its clients: 1. Run `farmctl leave '
    "--force --within 1` on each server that is still in {farm}. 2. Only then write the new name there, and "
    "restart farmd. 3. Wait until `farmctl status` says healthy. `rollback` cannot go back past a new name: edit "
    "farm.toml and apply it instead",
)
