# SPDX-License-Identifier: Apache-2.0
"""Takes the restart policy from a mirror module's containers. That needs root, so this is its own program.

    python -m farmd.host.restart_policies SERVICE [standby]     prints a `PolicyRemoval`; SERVICE is a `ContainerOwner`

With a policy, the engine starts a container at boot, wherever the module runs by then.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Collection
from dataclasses import dataclass, field

from farmd.base import programs
from farmd.base.errors import reason
from farmd.base.lack import may_be_gone
from farmd.base.net.codec import from_json, to_json
from farmd.host import containers, writes
from farmd.host.containers import Container, ContainerOwner, UnitClues

_STANDBY = "standby"
_SYSTEMCTL_S = 8.0


@dataclass(frozen=True, slots=True)
class PolicyRemoval:
    """What was done to the containers of a service, by their names."""

    had_policy: list[str] = field(default_factory=list)
    stopped: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    """Why containers keep their policy, or still run."""
    is_complete: bool = True
    """Whether each engine has listed its containers."""


async def ask(owner: ContainerOwner, *, is_standby: bool) -> PolicyRemoval:
    """Run this module as a program outside farmd's sandbox. Raises FarmError and TimeoutError."""
    words = [json.dumps(to_json(owner)), *([_STANDBY] if is_standby else [])]
    return from_json(PolicyRemoval, await writes.ask(__name__, *words))


def remove_policies(
    owner: ContainerOwner, clues: UnitClues, engines: Collection[str], *, is_standby: bool
) -> PolicyRemoval:
    """Take the restart policy from the containers of `owner`, and undo each start that the engine has made by it."""
    had_policy, stopped, failures, is_complete = [], [], [], True
    for engine in sorted({*engines, *containers.called_engines(clues)}):
        try:
            restarting = containers.select_restarting(containers.list_containers(engine), owner, clues)
        except (OSError, ValueError):
            is_complete = False
            continue
        for container in restarting:
            name, is_running = containers.name_of(container), container["State"]["Running"]
            had_policy.append(name)
            try:
                # First, so that a failure leaves the policy, by which the next run finds the container.
                if is_running and is_standby and _are_stopped(owner.units):
                    containers.call_engine(engine, "stop", "-t", "0", container["Id"])
                    stopped.append(name)
                elif is_running and _lacks_mirror(container, owner):
                    containers.call_engine(engine, "restart", "-t", "0", container["Id"])
                containers.call_engine(engine, "update", "--restart=no", container["Id"])
            except OSError as error:  # Podman 4 cannot change a policy.
                failures.append(reason(error))
    return PolicyRemoval(had_policy, stopped, failures, is_complete)


def _are_stopped(units: Collection[str]) -> bool:
    """Return whether none of `units` runs or starts. The node may have become the primary since farmd has asked."""
    argv = ["systemctl", "show", "--property=ActiveState", "--value", "--", *units]
    return set(programs.run(argv, _SYSTEMCTL_S).checked().split()) <= {"inactive", "failed"}


def _lacks_mirror(container: Container, owner: ContainerOwner) -> bool:
    """Return whether the running `container` sees what was in the mirror's place before that was mounted.

    `docker compose up` keeps a container that the engine has started at boot.
    """
    for mount in container.get("Mounts") or ():
        if mount["Type"] == "bind" and containers.is_inside(mount["Source"], owner.mirrored):
            with may_be_gone():
                inside = os.stat(f"/proc/{container['State']['Pid']}/root{mount['Destination']}")
                if inside.st_dev != os.stat(mount["Source"]).st_dev:
                    return True
    return False


def main() -> None:
    """Remove the policies of the service that the command line describes, and print the result as JSON."""
    owner = from_json(ContainerOwner, json.loads(sys.argv[1]))
    try:
        clues = containers.read_clues(owner.units)
    except OSError as error:
        sys.exit(reason(error))
    removal = remove_policies(owner, clues, containers.running_engines(), is_standby=_STANDBY in sys.argv[2:])
    json.dump(to_json(removal), sys.stdout)


if __name__ == "__main__":
    main()
