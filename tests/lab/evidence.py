# SPDX-License-Identifier: Apache-2.0
"""What the nodes of a lab say after a test has failed."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator

from farmd.base.errors import FarmError
from farmd.base.places import LABS_DIR
from farmd.client import Client
from farmd.lab.lab import Lab

_LINES = 50
_ANSWER_S = 10


def own_prefix() -> str:
    """How the names of this process's labs begin."""
    return f"t{os.getpid() % 10**5}x"


def of_own_labs() -> Iterator[tuple[str, str]]:
    """Titles and texts, for each node of each lab that this process has built and not yet removed."""
    for plan in sorted(LABS_DIR.glob(f"{own_prefix()}*/lab.json")):
        lab = Lab.open(plan.parent.name)
        for host in lab.plan.members:
            events, log = (_try(part, lab, host.name).splitlines() for part in (_api, _log))
            texts = [text for line in events if (text := line.partition(": ")[2])]
            rest = [line for line in log if not any(text in line for text in texts)]  # The log has the events, too.
            yield f"{host.name} of lab {lab.plan.name}", "\n".join(events + rest)


def _try(part: Callable[[Lab, str], str], lab: Lab, node: str) -> str:
    try:
        return part(lab, node)
    except (FarmError, OSError, subprocess.TimeoutExpired) as error:
        return f"no answer: {error}"


def _api(lab: Lab, node: str) -> str:
    client = Client(lab.api(node).path, _ANSWER_S)
    events = client.events(after=-_LINES, limit=_LINES).data["events"]
    lines = [f"{one['at'][11:23]} {one['type']}: {one['text']}" for one in events]
    lines += [f"PROBLEM {one.get('code')}: {one['text']}" for one in client.status().data["problems"]]
    return "\n".join(lines)


def _log(lab: Lab, node: str) -> str:
    if lab.plan.servers:
        journal = ["journalctl", "--quiet", "--no-hostname", "--output=short-precise", f"--lines={_LINES}"]
        return lab.server(node).run(journal, timeout=_ANSWER_S).stdout
    log = lab.plan.home(lab.plan.host(node)) / "farmd.log"
    return "\n".join(log.read_text(errors="replace").splitlines()[-_LINES:])
