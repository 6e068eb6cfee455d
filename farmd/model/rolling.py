# SPDX-License-Identifier: Apache-2.0
"""The values that a rolling operation and the nodes exchange."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import NotRequired, TypedDict

ROLL_LEASE_S = 30
"""Longer than a sync agent needs to revert a release whose deployment has died."""
ROLL_RENEW_S = ROLL_LEASE_S / 6
DRAIN_S = 30
"""How long a node's requests get to end, unless somebody says otherwise."""
START_S = 60
"""The same for an application to pass its checks after a restart."""
PROBE_S = 30.0
"""`run_checks` waits this long for one probe, whatever the check's own timeout."""
CHECK_S = 10
"""How long a node's checks get to pass after it has loaded a release."""
APP_CHECK_S = 30
"""The same for an application. gunicorn, for one, listens long before it has loaded the code."""
RELEASE_ACTIONS = ("deploy", "publish", "rollback")


@dataclass(frozen=True, slots=True)
class ReleaseOrder:
    """New files for shared paths, node by node: the folder `source`, this node's edits, or an earlier `version`."""

    action: str = "deploy"
    paths: list[str] | None = None
    """For `deploy`, the one directory that `source` replaces."""
    source: str = ""
    owner: str = ""
    version: int = 0
    note: str = ""
    accept: list[str] | None = None
    within_seconds: int = DRAIN_S
    check_timeout_seconds: int = CHECK_S
    force: bool = False
    canary_percent: int = 0
    canary_seconds: int = 60
    is_unpacked: bool = False
    """farmctl has unpacked `source` from an archive, and it is removed afterwards."""


@dataclass(frozen=True, slots=True)
class ModuleRollOrder:
    """A restart of `module`, or a run of its `script` with `arguments`, on one node after the other."""

    module: str
    script: str = ""
    arguments: list[str] | None = None
    restarts: bool = False
    """The module is restarted after the script, unless it is stopped on that node."""
    stopstart: bool = False
    """A restart waits for all that the module needs, before the start."""
    within_seconds: int = DRAIN_S
    check_timeout_seconds: float = START_S
    force: bool = False


class CheckOutcome(TypedDict):
    """One probe of one check. `said` is the check's own words."""

    module: str
    check: str
    passes: bool
    said: str


class CheckOutcomes(TypedDict):
    """kind CheckOutcomes."""

    checks: list[CheckOutcome]


class RollStage(StrEnum):
    """What a rolling operation wants of a node."""

    SERVING = "serving"
    """The lease only keeps other rolling operations away."""
    DRAINING = "draining"
    """It gets new clients only as a last resort, and moves its keep-alive connections."""
    OUT = "out"
    """It gets no new clients, and failed checks restart nothing."""
    CANARY = "canary"
    """It has a small share."""


class RollGroup(TypedDict):
    """A group whose clients the operation moves, on the answering node."""

    name: str
    serves: bool
    is_well: bool
    has_peers: bool
    """The configuration gives another node a weight."""
    has_relief: bool
    """Another node, which is not drained, could take the clients now."""


class RollData(TypedDict):
    """kind Roll: the answering node's part in a rolling operation."""

    stage: NotRequired[str]
    groups: list[RollGroup]
    modules: list[str]
    """Those whose checks must pass."""
    is_drained: bool
    is_primary: bool
    is_weighed: bool
    """The view has the weights for the share that was asked for."""
    connections: int | None
    """While it drains, those that are left. None: a load balancer outside may send more."""
    script_runs: bool
    script_failure: str | None
    """Empty after a success. None: this farmd has seen no script end."""


class CanaryData(TypedDict):
    """kind Canary: how the answering node's clients have fared beside those of the others."""

    clients: int
    is_conclusive: bool
    """Both sides have had enough clients for a failure to show."""
    failure: str
    slowness: str
    own_failed: NotRequired[int]
    own_judged: NotRequired[int]
    """So many clients got an error, of so many whose answers were judged. In an access log, a client is an address."""
    others_failed: NotRequired[int]
    others_judged: NotRequired[int]
    """The same for all other nodes together."""
    summary: NotRequired[str]
    """These numbers for people, as the result of a trial that has passed. It follows the node's name."""
    without_statuses: NotRequired[list[str]]
    """The services of whose answers it has seen no HTTP statuses, so that error pages would not have shown."""
