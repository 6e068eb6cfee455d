# SPDX-License-Identifier: Apache-2.0
"""Suspends an application on all nodes for an operation, and resumes it. The proxies hold its requests in between.

The phase is in a list that all nodes store (`farmd.daemon.modules.maintenance`). So it outlasts the operation and its
node, and any node can go on.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from math import inf

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.maintenance import CANNOT_HOLD, SUSPENSION_FAILED
from farmd.control.operations import clock
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import Polls, Progress, Steps, is_unreached, retry, wait
from farmd.model.maintenance import MaintenancePhase, NodeMaintenanceData, SuspensionData

EXPECTED_S = 300.0
"""What a maintenance may take besides a start and a migration. After that it has overrun."""
_ANSWER_S = 60.0
"""A node's farmd restarts within this time, or the node has fallen silent."""
_REQUESTS_S = 10.0
"""The requests under way get so long to end. The web process gives them more time when it stops."""
_RENEW_S = 10.0
_POLL_S = 0.1
_JOBS_POLL_S = 0.25


def suspend(cluster: Clients, application: str, what: str, expected_s: float) -> Steps[set[str]]:
    """Hold the requests of `application`, stop its processes on all living nodes, and return those nodes.

    Timers' jobs and single workers finish first, while visitors are still served. `what` names the purpose for people,
    such as "release 12". The maintenance has overrun `expected_s` after the hold has begun.

    Safe to repeat. Raises Refused, with nothing changed, if a living node cannot hold requests. After any other error
    the maintenance lasts until `resume`.
    """
    if _phase_before_hold(cluster, application) in (MaintenancePhase.OVER, MaintenancePhase.FINISHING):
        yield Progress("finish-jobs", f"the jobs of {application} finish")
        yield from _await_nodes(
            cluster,
            application,
            lambda node: "a job or a worker has not finished" if node["has_jobs"] else "",
            every_s=_JOBS_POLL_S,
            # A job may take hours. That is no overrun as long as this operation lives.
            renew=lambda: _write(cluster, application, MaintenancePhase.FINISHING, what, expected_s + _ANSWER_S),
        )
    yield from hold(cluster, application, what, expected_s)
    yield Progress("suspend", f"{application} stops on all nodes")
    _write(cluster, application, MaintenancePhase.SUSPENDED, what, expected_s)
    return (yield from _await_nodes(cluster, application, lambda node: "a process runs" if node["runs"] else ""))


def hold(cluster: Clients, application: str, what: str, expected_s: float) -> Steps[None]:
    """Hold the requests of `application`, and let those under way end. Its processes go on. See `suspend`."""
    if _phase_before_hold(cluster, application) == MaintenancePhase.SUSPENDED:
        return
    yield Progress("hold", f"the proxies hold the requests of {application}")
    _write(cluster, application, MaintenancePhase.HOLDING, what, expected_s)
    yield from _await_nodes(
        cluster, application, lambda node: "" if node["holds"] else "its proxy does not hold", within_s=_ANSWER_S
    )
    yield from wait(lambda: _is_idle(_read(cluster, application)), _REQUESTS_S, every_s=_POLL_S)


def resume(cluster: Clients, application: str, start_s: float) -> Steps[bool]:
    """Let the processes of `application` start, and pass the held requests on as soon as a node serves them.

    Returns False if none does within `start_s`; the maintenance ends then, too. Safe to repeat, from any node.
    """
    phase = _read(cluster, application)["phase"]
    if phase == MaintenancePhase.OVER:
        return True
    is_served = True
    if phase != MaintenancePhase.FINISHING:
        _start_given_up(cluster, application)
        _write(cluster, application, MaintenancePhase.STARTING, "", start_s + _ANSWER_S)
        text = f"the held requests go on as soon as {application} serves"
        yield Progress("resume", text, within_s=start_s + _ANSWER_S)
        is_served = yield from wait(
            lambda: _is_served(_read(cluster, application)), start_s, what=f"{application} to start", every_s=_POLL_S
        )
    _write(cluster, application, MaintenancePhase.OVER, "", 0)
    return is_served


def is_suspended(cluster: Clients, application: str) -> bool:
    """Return whether an operation's maintenance of `application` has begun, and `resume` has not ended it."""
    return _read(cluster, application)["phase"] != MaintenancePhase.OVER


def _phase_before_hold(cluster: Clients, application: str) -> str:
    suspension = _read(cluster, application)
    if suspension["too_old"]:
        raise CANNOT_HOLD.error(module=application, old=suspension["too_old"])
    return suspension["phase"]


def _start_given_up(cluster: Clients, application: str) -> None:
    """Other files or data may mend a module that farmd has given up."""
    for node in _read(cluster, application)["nodes"]:
        with suppress(FarmError):
            if (client := cluster.on(node).client()).module(application).data.get("fails"):
                client.order_module(application, "start")


def _read(cluster: Clients, application: str) -> SuspensionData:
    return retry(lambda: cluster.client().suspension(application).data, _ANSWER_S, is_unreached, _POLL_S)


def _write(cluster: Clients, application: str, phase: MaintenancePhase, what: str, expected_s: float) -> None:
    retry(
        lambda: cluster.client().set_suspension(application, phase, what, expected_s), _ANSWER_S, is_unreached, _POLL_S
    )


def _await_nodes(
    cluster: Clients,
    application: str,
    hindrance: Callable[[NodeMaintenanceData], str],
    *,
    within_s: float = inf,
    every_s: float = _POLL_S,
    renew: Callable[[], None] = lambda: None,
) -> Steps[set[str]]:
    """Wait until all living nodes know the phase, and `hindrance` returns "" for each. Return them, or raise TimedOut.

    `renew` is called first, and then every `_RENEW_S`. Without `within_s`, systemd's own timeouts end the wait.
    """
    confirmed_s, renewed_s, cause = clock.now_s(), -inf, ""
    for poll in Polls(within_s, every_s):
        if clock.now_s() - renewed_s >= _RENEW_S:
            renew()
            renewed_s = clock.now_s()
        suspension = _read(cluster, application)
        causes = suspension["unconfirmed"] | {name: hindrance(node) for name, node in suspension["nodes"].items()}
        if not (cause := "; ".join(f"{name}: {text}" for name, text in causes.items() if text)):
            return set(suspension["nodes"])
        if not suspension["unconfirmed"]:
            confirmed_s = clock.now_s()
        elif clock.now_s() - confirmed_s > _ANSWER_S:
            break
        yield from poll.remind(f"{application} to come to rest", f": {cause}")
    raise SUSPENSION_FAILED.error(module=application, cause=cause)


def _is_idle(suspension: SuspensionData) -> bool:
    return not any(node["waiting"] for node in suspension["nodes"].values())


def _is_served(suspension: SuspensionData) -> bool:
    """Return whether a node serves the application, and each proxy sends requests only to such nodes."""
    serving = {name for name, node in suspension["nodes"].items() if node["serves"]}
    routes = [node["routes_to"] for node in suspension["nodes"].values() if node["routes_to"] is not None]
    return bool(serving) and all(nodes and serving.issuperset(nodes) for nodes in routes)
