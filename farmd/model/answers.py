# SPDX-License-Identifier: Apache-2.0
"""The shapes of what the local API answers: the `data` of every envelope, by kind.

Keys are the JSON keys. Times are RFC 3339 in UTC; durations are seconds and end in `_seconds`. Version 1 only grows:
keys and enum values may be added, so a reader passes over what it does not know.
"""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict

from farmd.model.envelope import API_VERSION, Envelope  # noqa: F401 - programs import these from here
from farmd.model.explanation import Explanation, PlanesData, ProofData  # noqa: F401
from farmd.model.gaps import GapData
from farmd.model.maintenance import MaintenanceData
from farmd.model.measured.proxy import ProxyData
from farmd.model.reach import ReachData
from farmd.model.refusals import LimitData
from farmd.model.storydata import StoryData
from farmd.model.sync import ReleaseData, SyncData
from farmd.model.upload_folders import UploadFolderData


class ErrorData(TypedDict):
    """kind Error. `code` is `FarmError.code`."""

    code: str
    subject: str
    cause: str
    next_step: str
    accept: NotRequired[str]
    """If the command is repeated with this word as `accept`, it is carried out, and what `cause` names is lost."""
    finding: NotRequired[str]
    """The stable code of this very error, as `ProblemData.code`. `values` are what its sentences are made from."""
    values: NotRequired[dict[str, Any]]


class ViewData(TypedDict):
    """The view a node has adopted; `started` once a majority promised it."""

    epoch: int
    ballot: str
    started: bool
    since: str | None


class LeaseData(TypedDict):
    """This node's kernel lease; not valid = its filter accepts nothing. `left_seconds` is 0 then."""

    left_seconds: float
    valid: bool


class FilterData(TypedDict):
    """The filter on one interface. `mode` is native, tc or generic, `reason` says why."""

    interface: str
    mode: str
    reason: str
    reattached: bool


class GroupShare(TypedDict):
    """A member's part of one group. `share` is buckets / 4096."""

    group: str
    weight: int
    effective_weight: int
    buckets: int
    share: float
    hindrance: NotRequired[str]
    """Why it takes no new clients, though not drained: `no-listener`, `not-well`, `unattended` or `recovering`."""


class PredictionData(TypedDict):
    """Who would get new clients after a command or a failure."""

    weights: dict[str, dict[str, int]]
    """By group: the nodes that would serve it, with their weights."""


class FailureForecast(TypedDict):
    """What follows if one member fails now."""

    quorum: str
    """A `Quorum`: how the members that stay could go on."""
    unserved: list[str]
    """The groups that no node would serve then. A module's failover does not count."""


class StepData(TypedDict):
    """A step of an operation. `step` is a stable code; `outcome` is `done` or `error` on the last step, else ""."""

    step: str
    text: str
    node: str
    values: dict[str, object]
    outcome: str
    kind: NotRequired[str]
    """`progress`, `remark`, `warning` or `result`."""
    plain: NotRequired[str]
    """`text` without the prefix of its kind."""
    answer: NotRequired[dict[str, object]]
    """What `farmctl --json` prints for a result."""


class MemberData(TypedDict):
    """A member as the answering node sees it; None = not known, or never."""

    name: str
    address: NotRequired[str]
    """The first of its addresses: other nodes and people reach it there."""
    number: int
    role: str
    voter: bool
    lost: NotRequired[bool]
    """It is gone, and the cluster does without it."""
    self: bool
    state: str
    since: str | None
    last_heard_seconds: float | None
    groups: list[GroupShare]
    connections: int | None
    held_connections: int | None


class RuleData(TypedDict):
    """A rule of farm.toml. `port` is the first of `ports`, which are written as there: `80`, `8000-8099` or `any`."""

    name: str
    vip: str
    protocol: str
    port: int
    ports: str
    affinity: str
    group: str


class SubjectData(TypedDict):
    """What a problem is about. With its code, this identifies the problem."""

    nodes: list[str]  # Empty: the answering node.
    services: list[str]  # Empty: all that those nodes do.
    resource: str  # Such as a path, a port or an address.


class ProblemData(TypedDict):
    """Something a person should look at. `severity` is warning or error."""

    severity: str
    text: str
    next_step: str
    code: str
    """Stable, unlike the sentences: `farmctl help CODE` explains it."""
    values: NotRequired[dict[str, Any]]  # What the sentences are made from.
    subject: SubjectData
    runbook: NotRequired[str]  # The page of the manual that helps.
    module: NotRequired[str]  # The module that the problem is about; without one, the mirror or the group of rules.
    is_data_risk: NotRequired[bool]  # An error for which no planned work waits: some data are on one node only.
    is_departure: NotRequired[bool]  # A node waits to leave, as it does when it shuts down.
    node: NotRequired[str]  # The member that the problem is about, if that is not the answering node.
    reported_by: NotRequired[list[str]]  # Only in a verdict: the nodes that have it in their status.
    about: NotRequired[list[str]]  # Only in a verdict: the nodes on which something is wrong.
    order: NotRequired[str]
    """What helps: `resume`, `start`, `ready`, `alone`, `confirm`, `third-vote`, `voters`, `firewall`; or `look`."""
    explains_all: NotRequired[bool]
    """This problem causes all that looks wrong from this node, so the status has no other problem."""


class BalancingData(TypedDict):
    """How much of its weight this node takes in a group that is balanced by load, and why not all of it."""

    group: str
    percent: int
    cause: str


class WeightLimitData(TypedDict):
    """A weight of this node that farmd has lowered. `ceiling` is the weight that people have set."""

    group: str
    weight: int
    ceiling: int
    reason: str


class ConditionData(TypedDict):
    """What must hold for the answering node to serve a group."""

    group: str
    name: str  # `module` or `shared-paths`.
    state: str  # `met`, `unmet` or `unknown`.
    finding: ProblemData | None  # None if it is met.


class EngineData(TypedDict):
    """The answering node's membership engine, since it was started."""

    datagrams_dropped: dict[str, int]
    """Datagrams received and not accepted, by reason."""
    send_errors: int
    """Datagrams that the kernel refused to send."""


class CheckData(TypedDict):
    """What a check says of a resource `class.id`, and in words what it saw last."""

    resource: str
    state: str
    text: str
    took_ms: NotRequired[list[float]]  # How long the last good probes took, oldest first.
    untried: NotRequired[bool]  # New or changed, and has never passed on this node: farmd does not act on it.


class DecisionData(TypedDict):
    """What farmd decided about a module, with the values that caused it."""

    at: str
    rule: str
    """The failover rule that asked for it; "" if none did."""
    action: str
    cause: str
    resources: dict[str, str]


class TrialData(TypedDict):
    """The result of the last drill on a clone of the standby's replica. `at` is its end; empty if
    there was none yet.
    """

    at: str
    good: bool
    text: str
    """What came of it, as a sentence that begins with the module's name."""
    running: bool
    """Another trial is running now."""
    passed_at: NotRequired[str]  # The end of the last one that was good; empty if none was.
    failure: NotRequired[str]  # Why the standby would not serve. Empty also if a trial could only not be made.
    automatic: NotRequired[bool]  # The module has trial = "auto".
    impossible: NotRequired[str]  # Why the module can have no trial.
    has_served: NotRequired[bool]  # The module has really run on this node.
    lacks_data: NotRequired[bool]  # The last one was not good only because the primary has data outside the mirror.


class BackupData(TypedDict):
    """The backups of a module. Both of its nodes know them."""

    at: str
    """The moment whose data the last good backup has; empty if there is none yet."""
    age_seconds: int
    """Since `at`, or since the module got its backup command."""
    every_seconds: int
    overdue: bool
    failure: str
    """Why the last backup has failed; empty if it has not."""
    held: NotRequired[bool]  # The mirror is new, and none is made until a person confirms its data.
    asked: NotRequired[bool]  # Somebody has asked this node for a backup, which has not ended yet.
    answers: NotRequired[int]  # How many such backups this run of farmd has made.


class TimerRunData(TypedDict):
    """A run of a timer."""

    due: str
    """Its scheduled time."""
    node: str
    state: str
    """running, succeeded, failed, cut-off or missed."""


class TimerData(TypedDict):
    """A timer of a module."""

    name: str
    schedule: str
    last: TimerRunData | None
    next: str | None
    """Null if the schedule has no further time. It has passed if the run is late."""
    runs_here: bool
    """Its job runs on the answering node, which need not be the module's owner any more."""


class ApplicationPart(TypedDict):
    """What a module adds to its application."""

    name: str
    hosts: list[str]
    path: str
    """The shared path of its releases."""
    jobs_module: str
    """The module on this node that runs the application's timers and single workers, if that is another one."""
    workers: dict[str, str]
    """This module's workers, each with the `resource` of its check."""


class ApplicationData(TypedDict):
    """An application on all nodes."""

    name: str
    hosts: list[str]
    release: ReleaseData | None
    workers: dict[str, list[str]]
    """The nodes on which each worker runs."""
    timers: list[TimerData]


class ModuleData(TypedDict):
    """kind Module: an application under farmd's care, on the answering node."""

    name: str
    mode: str
    state: str
    """STOP, WAIT, ALONE, UP, PRIM or SECOND."""
    readiness: str
    """NotReady, Transient or Ready."""
    since: str
    wanted: bool
    """Whether it should run here."""
    serving: bool
    """Whether this node has clients of it: the application is healthy, and the node may serve."""
    waits_for: str
    way_out: NotRequired[str]
    """What people can do about `waits_for`; empty if it starts by itself."""
    trouble: str
    """Why it stopped for good, if it did."""
    fails: NotRequired[bool]
    """Its application does not start, and is tried again and again: `waits_for` says why."""
    restarts: int
    """Restarts after failures, within the interval in which they are counted."""
    services: list[str]
    vips: list[str]
    checks: list[CheckData]
    decisions: list[DecisionData]
    peer: NotRequired[str]
    """Of one module of mode mirror: its other node. `first_on` has the data until the mirror has begun."""
    first_on: NotRequired[str]
    moves_with: NotRequired[list[str]]
    """The other mirror modules that its switchover would move."""
    single_followers: NotRequired[list[str]]
    """The single-instance modules that would follow them."""
    trial: NotRequired[TrialData]
    backup: NotRequired[BackupData]
    paused: NotRequired[bool]
    at_boot: NotRequired[str]  # Whether it starts with this server: on, off, or auto, as it was before.
    takeover: NotRequired[str]  # `manual`: only a person moves it to its other node. Else `auto`.
    application: NotRequired[ApplicationPart]
    timers: NotRequired[list[TimerData]]
    guest: NotRequired[str]  # Its libvirt guest is booted, resumed, fenced, paused, stalled or shut-down here.
    stopping: NotRequired[bool]  # farmd waits for one of its services to stop, within the unit's own time.


class ModuleFitnessData(TypedDict):
    """kind ModuleFitness: what the answering node lacks to start a mirror module, such as `mariadb is masked`."""

    blocked: NotRequired[str]  # The address of the other replica, if a firewall drops new connections to it; else "".
    missing: str


class ModuleList(TypedDict):
    """kind ModuleList."""

    modules: list[ModuleData]


class MirrorData(TypedDict):
    """kind MirrorStatus: this server's part of a mirror. One that runs has more, see `farmd.mirror.node.status`."""

    name: str
    role: str
    """`stopped` if it does not run, else as the mirror's agent says: `primary`, `secondary`, ..."""
    in_sync: bool
    directory: str
    why: str
    wanted: bool  # Whether farmd keeps it running.
    serving: bool  # Whether applications can use it, here or on the other node, as far as this one knows.
    cover_trouble: NotRequired[str]  # Only if it does not run: a sentence that names directories without a guard mount.
    outside: NotRequired[list[str]]  # Only on a primary without a module: unreplicated folders that links lead to.


class ProbeData(TypedDict):
    """What another node found when it last asked the service of a rule on the answering node, as a client would."""

    rule: str
    outcome: str
    """`answered`, `silent`, `refused` or `wrong-source`."""
    port: NotRequired[int]
    """For a VIP with one owner: a port that has answered here before. On a standby, a reset counts as an answer."""


class BgpData(TypedDict):
    """A VIP of the answering node, if it uses BGP and its routing daemon answers."""

    vip: str
    announced: bool
    """farmd wants it announced."""
    exported: bool
    """The routing daemon sends it to at least one neighbour."""


class ServiceData(TypedDict):
    """Whether clients of a rule are served on the answering node, and if not, why."""

    rule: str
    served: bool
    why: str
    node: NotRequired[str]
    """The node that this is about, if it may be another than the answering node."""


class OutputData(TypedDict):
    """kind ModuleOutput: a piece of what a module's script wrote. `runs` are all that are kept, oldest first."""

    runs: list[str]
    run: str
    text: str
    end: int
    """Where the next piece begins."""


class CatalogueData(TypedDict):
    """kind ModuleCatalogue: templates by name, with what they are for."""

    modules: dict[str, str]
    """Each template's `title`, which has the form `WHAT` or `WHAT: REMARK`."""
    modes: NotRequired[dict[str, str]]
    here: NotRequired[dict[str, str]]
    """The systemd unit of each such application that runs on the answering node and belongs to no module yet."""


class PlanData(TypedDict):
    """kind ModulePlan: the text of a `module.toml`, and what to know about it."""

    text: str
    notes: list[str]
    starts_in_seconds: NotRequired[float]
    """How long its application takes to start, without a recovery; 0 if that is not known."""
    lease_ms: NotRequired[int]
    """Of the cluster's timing: a failover begins after so long."""
    loses: NotRequired[str]
    """Mode `mirror`: the other server may have the better data, and would lose them. The command may be a mistake."""
    durability: NotRequired[str]
    """Mode `mirror`: a note on a database that does not sync each commit. It does not hold for a disposable one."""
    not_durable: NotRequired[str]
    """Why farmd cannot make that database durable, although its template could."""


class ModuleClients(TypedDict):
    """kind ModuleClients: the connections that clients have with a module, as far as the answering server knows."""

    clients: list[str]
    """Each: address and port of the client, VIP and port."""


class DirectoriesData(TypedDict):
    """kind Directories: what some directories hold on the answering server."""

    bytes: int
    was_mirrored: NotRequired[bool]
    origin: NotRequired[int]
    is_used: NotRequired[bool]
    """farmd does not read the last two, but they are public keys: see `farmd.host.datafolders.origin`."""


class DrillData(TypedDict):
    """How the last drill of a module went, of those that the answering node has led."""

    module: str
    at: str
    good: bool
    text: str


class TimedSwapData(TypedDict):
    """kind TimedSwap: the answering node has handed a module over in a drill, and was its client meanwhile."""

    asked: str
    """The target of the check with which it asks. Empty: it only sees where the module is healthy."""
    running: bool
    pause_ms: int
    """The longest time between two answers."""
    trouble: str
    """Why the other node has not answered so far; empty when it has."""


class ThirdVoteData(TypedDict):
    """The store that decides between two servers, and whether the answering node reaches it."""

    store: str
    answers: bool


class PauseData(TypedDict):
    """The longest pause of one kind."""

    milliseconds: int
    day: str
    """By UTC, as 2030-01-31."""


class TimingData(TypedDict):
    """The answering server's timing, and its longest pauses of the last 30 days."""

    heartbeat_ms: int
    lease_ms: int
    observed_seconds: int
    engine_pause: PauseData
    """Its engine did not run."""
    heartbeat_delay: PauseData
    """Another server's heartbeat came late."""


class MachineData(TypedDict):
    """How busy the answering server is, and how full."""

    up_since: str
    load: float
    cores: int
    memory_bytes: int
    memory_used_bytes: int
    disk_bytes: int
    disk_used_share: float
    version: str
    """Of farmd."""
    kernel: str


class PlannedData(TypedDict):
    """A command that the answering node will give at its time, for `by`."""

    id: str
    at: str
    what: str
    by: str


class SlowdownData(TypedDict):
    """How much slower a node answers than it did."""

    usual_seconds: float
    now_seconds: float
    client: NotRequired[str]
    """One that sends far more than any other."""
    client_percent: NotRequired[int]


class ServiceTrafficData(TypedDict):
    """What the answering node has measured of a service within `seconds`. UDP has only bytes."""

    service: str
    seconds: float
    connections: int
    bytes_in: int
    bytes_out: int
    resets: int
    errors: int
    """Answers with a status from 500 to 599, in plain HTTP/1 or by an access log."""
    statuses: NotRequired[int]
    """Answers in plain HTTP/1, whose status the kernel has read."""
    logged_requests: NotRequired[int]
    """Clients' requests in the access logs. Only of these and of `statuses` is it known whether they are errors."""
    waiting: int
    """Requests that have no answer now."""
    answers_by_time: list[int]
    """Answers that took up to 1 ms, 1 to 2 ms, 2 to 4 ms and so on. The last count is of those over 8192 ms."""
    response_seconds: float
    """The sum over all answers."""
    clients: NotRequired[dict[str, list[int]]]
    """Only in a status. By symptom, such as `late_64_ms`: how many recent clients have had it, and of how many."""
    slowdown: NotRequired[SlowdownData]
    """Only in a status, while requests queue up."""


class TrafficHistoryData(TypedDict):
    """kind TrafficHistory: the answering node's traffic over time."""

    step_seconds: int
    services: dict[str, list[list[float] | None]]
    """Points, oldest first; None where farmd did not run. "" is the sum of all services. Idle ones are left out.

    A point has four rates a second: answers, bytes in both directions, errors, and the sum of the response times.
    """


class BusyClientData(TypedDict):
    """What one address sends to a service, estimated from a sample of the packets."""

    address: str
    service: str
    packets_per_second: float
    bytes_per_second: float
    connections_per_second: float
    waiting: NotRequired[int]
    """Its connections with a request that has no answer yet. Whoever waits for slow pages sends few packets."""


class BusiestClients(TypedDict):
    """kind BusiestClients, the one with the most waiting requests first, then by packets."""

    clients: list[BusyClientData]


class PlannedOperationData(TypedDict):
    """A planned operation that waits, runs or has stopped, as in `farmd.model.operations.OperationRecord`."""

    ident: str
    kind: str
    what: str
    by: str
    leader: str
    phase: str
    step: str
    node: str
    new_modules: NotRequired[list[str]]
    """The modules that it is setting up while it runs. They have no clients yet, so they are not down."""


class RollingData(TypedDict):
    """A rolling operation in which the answering node takes part, whichever node's turn it is."""

    what: str
    by: str
    groups: list[str]


class FarmStatus(TypedDict):
    """kind FarmStatus: the farm as the answering node sees it. On a server in no farm `farm` is empty."""

    farm: str
    profile: str
    exclusive: bool
    delivery: str
    phase: str
    view: ViewData | None
    lease: LeaseData
    filter: list[FilterData]
    vips: list[str]
    members: list[MemberData]
    groups: list[str]
    rules: list[RuleData]
    problems: list[ProblemData]
    healthy: NotRequired[bool]
    """By what this node sees now, and by the last `ClusterVerdict`."""
    unhealthy_because: NotRequired[list[ProblemData]]
    """The gravest reason first, without `values`. Empty if `healthy`."""
    verdicts: NotRequired[list[dict[str, Any]]]
    """For each service, as `healthy`: `name`, `state` (a `ServiceState`), `nodes`, `why`, `code`."""
    if_fails: NotRequired[dict[str, FailureForecast]]
    """By member."""
    engine: NotRequired[EngineData]
    health: NotRequired[str]
    """Where the health URLs of the answering node begin; missing if it serves none."""
    services: NotRequired[list[ServiceData]]
    """What clients of each rule find on the answering node."""
    traffic: NotRequired[list[ServiceTrafficData]]
    """The last ten seconds of each service that has had traffic here lately. Missing on a node without a filter."""
    proxies: NotRequired[list[ProxyData]]
    rolling: NotRequired[list[RollingData]]
    operations: NotRequired[list[PlannedOperationData]]
    balancing: NotRequired[list[BalancingData]]
    weight_limits: NotRequired[list[WeightLimitData]]
    conditions: NotRequired[list[ConditionData]]
    bgp: NotRequired[list[BgpData]]
    probes: NotRequired[list[ProbeData]]
    reach: NotRequired[list[ReachData]]
    """Who may connect to the ports of each module of the cluster."""
    ports: NotRequired[list[ServiceData]]
    """Ports of this node and of the next node that a firewall closes to other servers, and so perhaps to clients."""
    modules: NotRequired[list[ModuleData]]
    """On the answering node. `pairs` has the two nodes of each module of mode mirror, wherever it runs."""
    pairs: NotRequired[dict[str, list[str]]]
    maintenance: NotRequired[list[MaintenanceData]]
    gaps: NotRequired[list[GapData]]
    voter_change: NotRequired[ProblemData]
    """Only while the voters in force are not those of farm.toml. After some seconds it is in `problems`, too."""
    config_hash: NotRequired[str]
    """A hash of all that nodes must agree on in farm.toml. Nodes with different hashes have different files."""
    mirrors: NotRequired[list[MirrorData]]
    third_vote: NotRequired[list[ThirdVoteData]]
    """One entry if there is a store."""
    machine: NotRequired[list[MachineData]]
    """One entry."""
    timing: NotRequired[list[TimingData]]
    """One entry once the engine has answered."""
    planned: NotRequired[list[PlannedData]]
    drills: NotRequired[list[DrillData]]
    stories: NotRequired[list[StoryData]]
    """The newest failovers that this node reports, without their rows."""
    sync: NotRequired[list[SyncData]]
    """One entry if the cluster has shared paths."""
    uploads: NotRequired[list[UploadFolderData]]
    notes: NotRequired[list[ProblemData]]
    """Advice that is no problem: data without a backup, and that this node could tell nobody of a problem."""
    comparisons: NotRequired[list[dict[str, Any]]]
    """For each mirror here: `mirror`, `since_s` (the Unix time of the last comparison), and `is_due`."""
    verdict: NotRequired[list[dict[str, Any]]]
    """For other nodes: one entry, with the faults that people have been told of."""


class CauseData(TypedDict):
    """A problem that no other problem explains."""

    code: str
    impact: str
    """`down`, `at-risk`, `warning` or `planned`."""
    nodes: list[str]
    services: list[str]
    text: str
    next_step: str


class ClusterVerdict(TypedDict):
    """kind ClusterVerdict: the health of the cluster and of each service, from the statuses of all nodes."""

    healthy: bool
    unhealthy_because: list[ProblemData]
    verdicts: list[dict[str, Any]]
    """As in `FarmStatus`."""
    causes: list[CauseData]
    """The gravest first."""
    at: str
    """When it was judged: some seconds after each change, and at least every minute or so."""
    reporter: str
    """The node that has judged."""
    sources: list[str]
    """The nodes whose statuses it had."""


class CounterData(TypedDict):
    """Packets classified for one reason under one rule (None = no rule) since the filter's maps were made."""

    rule: str | None
    reason: str
    verdict: str
    packets: int


class TrafficData(TypedDict):
    """What this node has measured of one rule's traffic. A request is a client's data; the next data back answer it."""

    rule: str
    connections: int
    bytes_in: int
    bytes_out: int
    resets: int
    errors: int
    """Answers in plain HTTP/1 with a status from 500 to 599."""
    waiting: int
    """Requests that have no answer now."""
    answers: int
    response_seconds: float
    """The sum over all answers."""


class Counters(TypedDict):
    """kind Counters."""

    counters: list[CounterData]
    traffic: NotRequired[list[TrafficData]]
    services: NotRequired[list[ServiceTrafficData]]
    """Since farmd was started."""
    limits: NotRequired[list[LimitData]]
    blocked_networks: NotRequired[int]


class EventData(TypedDict):
    """Something that happened. Ids increase, also across restarts of farmd."""

    id: int
    at: str
    type: str
    text: str
    data: dict[str, Any]


class EventList(TypedDict):
    """kind EventList, oldest first."""

    events: list[EventData]


class TestimonyData(TypedDict):
    """kind Testimony: what the answering node did within some time, by its own clock (milliseconds since 1970)."""

    now_ms: int
    up_since_ms: int
    """When this server was started."""
    events: list[EventData]


class Operation(TypedDict):
    """kind Operation: a change was asked for. `accepted` is false if it failed, or still waits: see `text`."""

    accepted: bool
    text: str


class SupportFileData(TypedDict):
    """kind SupportFile: texts of all servers for somebody who helps from afar."""

    name: str
    file: str
    """A `.tar.gz` in base64."""
    nodes: list[str]
    silent: list[str]
    """Why nodes did not answer."""
