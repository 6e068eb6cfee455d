# SPDX-License-Identifier: Apache-2.0
"""What is wrong with a mirror on this server, in words. Pure."""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterator, Mapping
from typing import Any

from farmd.model import mirror_warnings
from farmd.model.answers import ProblemData

_ONE_COPY = "has only one current copy, so no failover is possible"
_STOPPED = "nobody serves its module, which is stopped on both servers"
_FOR_MODULES = (
    (r"; choose which to give up, .*? there", "; `farmctl status` names the steps for its module"),
    (r"Choose the side to give up\. .*? are lost", "`farmctl status` names the steps for its module"),
    (r"(Start node \d(?: instead)?), and promote it", r"\1: it takes over, or `farmctl status` there says why not"),
    (r"Promote (node \d)(?=$|[.:]| instead)", r"Do what `farmctl status` says on \1"),
    (r"promote (node \d)(?=$|\.)", r"do what `farmctl status` says on \1"),
    # The module's own problem has the next step, because only the module knows whether the peer serves.
    (r"\. Start node \d, unless it runs\. Only if it is down and stays down, promote this node", ""),
    (r"`farmctl mirror promote ", "`farmctl module prim "),
)
"""Advice for a mirror that people run by hand, and what replaces it if a module runs the mirror."""


def worded(name: str, text: str, *, has_module: bool) -> str:
    """Fit an agent's advice to the mirror `name`. The agent says "NAME", and knows nothing of modules."""
    for by_hand, instead in _FOR_MODULES if has_module else ():
        text = re.sub(by_hand, instead, text)
    return re.sub("(resync|verify|diff|status) NAME", rf"\1 {name}", text)


def with_stopped_module(status: Mapping[str, Any], is_stopped: Callable[[], bool] | None) -> dict[str, Any]:
    """`status` without its advice to promote, if its module `is_stopped` on both servers: nothing would start."""
    is_advice = status["why"].startswith(("nobody is primary; promote", "nobody is primary; do what"))
    return {**status, "why": _STOPPED if is_advice and is_stopped and is_stopped() else status["why"]}


def will_restart_text(name: str, server: str) -> str:
    """The answer to a person who has stopped a module's mirror on `server`."""
    return (
        f"mirror {name} has stopped. The module {name} needs it, so farmd starts it again. To keep it stopped, run "
        f"`farmctl drain {server}`, `farmctl module stop {name}`, `systemctl stop farmd`, "
        f"`systemctl stop farm-mirror@{name}`"
    )


def disk_advice(why: str) -> str:
    """The next step if an agent does not start because of its disk; else ""."""
    is_disk = why.endswith(("Read-only file system", "Input/output error"))
    return "See `dmesg` and repair that disk. Until then only the other server can be primary" if is_disk else ""


def path_problems(status: Mapping[str, Any]) -> Iterator[ProblemData]:
    """Places where programs write past the mirror. They are problems even if the mirror is not meant to run."""
    if folders := status.get("outside"):
        yield mirror_warnings.outside(status["name"], folders)
    if trouble := status.get("cover_trouble"):
        step = "Stop the programs that use it, then run `farmctl mirror cover`"
        yield ProblemData(severity="error", text=f"mirror {status['name']}: {trouble}", next_step=step)


def mirror_problems(status: Mapping[str, Any], modules: Container[str] = ()) -> Iterator[ProblemData]:
    """What a person should look at, beside `path_problems`.

    `modules`: the names of the mirrors that belong to a module.
    """
    if not status["wanted"]:
        if status["role"] == "stopped" and status["name"] not in modules:
            yield mirror_warnings.stopped(status["name"])
        return
    name = f"mirror {status['name']}"
    look = f"See `farmctl mirror status {status['name']}`"
    is_secondary_full = status["role"] == "primary" and status.get("peer", {}).get("full")
    if status["role"] in ("stopped", "silent"):
        state = "does not run" if status["role"] == "stopped" else "is silent, but may still run"
        yield ProblemData(severity="error", text=f"{name} {state}: {status['why']}", next_step=look, order="look")
    elif status.get("split"):
        demote = f"Only if that side is primary, run `farmctl mirror demote {status['name']}` there"
        give_up = f"run `farmctl mirror resync {status['name']} --give-up` there"
        step = f"Choose the side to give up. {demote}. Then {give_up}"
        if status["name"] in modules:
            step = mirror_warnings.module_split_advice(status["name"])
        yield ProblemData(severity="error", text=f"{name}: split brain, both copies may have changes", next_step=step)
    elif status.get("full"):
        yield ProblemData(severity="error", text=f"{name}: its disk has no room left", next_step="Make room on it")
    elif status.get("image_full"):
        again = "For a larger image, remove the module or the mirror, and add it again: its files stay"
        step = f"Delete what is not needed in {status['directory']}. {again}"
        yield ProblemData(severity="error", text=f"{name}: its image is full", next_step=step)
    elif status.get("trouble") and status["role"] == "primary" and not status["serving"]:
        text = f"{name}: {status['why']}. Also, {status['trouble']}"
        yield ProblemData(severity="error", text=text, next_step=look, order="look")
    elif status.get("trouble"):
        is_down = status.get("disk_hangs") or (status.get("has_failover_trouble") and not status["serving"])
        severity = "error" if is_down or is_secondary_full else "warning"
        text = f"{name}: {status['trouble']}"
        if status.get("resync_halted"):
            text += f". It is not in sync: {status['why']}"
        elif status["role"] == "primary" and not status["in_sync"]:
            text = f"{name} {_ONE_COPY}: {status['trouble']}"
        yield ProblemData(severity=severity, text=text, next_step=look, order="look")
    elif status.get("why") == _STOPPED:
        step = f"Run `farmctl module start {status['name']}` on both servers"
        yield ProblemData(severity="error", text=f"{name}: {_STOPPED}", next_step=step, order="look")
    elif not status["in_sync"]:
        severity = "warning" if status["serving"] and not is_secondary_full else "error"
        text = f"{name} is not in sync: {status['why']}"
        if not status["serving"] and "promote" in status["why"].lower() and status["name"] not in modules:
            look = f"To promote a node, run `farmctl mirror promote {status['name']}` on it. {look}"
        yield ProblemData(severity=severity, text=text, next_step=look, order="look")


def awaits_peer(status: Mapping[str, Any]) -> bool:
    """Whether this copy could be promoted, but the peer is primary or may be."""
    return bool(status["role"] == "waiting" and status["consistent"] and status["peer"]["primary"] is not False)


def is_serving(status: Mapping[str, Any]) -> bool:
    """Whether programs can write on one of the two nodes. A primary without its peer needs the arbiter's consent."""
    if status["role"] == "primary":
        return bool(status["gate"] == "alone" or status["peer"]["connected"])
    return status["role"] in ("secondary", "target")
