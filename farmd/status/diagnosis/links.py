# SPDX-License-Identifier: Apache-2.0
"""Declares which finding explains which, and what a cause means for clients. Nothing else hides a problem.

A kind that is in no link is always a cause of its own. Kinds stand for their codes, so for all their variants.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from functools import cache

from farmd.base.findings.catalogue import (
    access_logs,
    agent,
    backups,
    balancing,
    bgp,
    configuration,
    engine,
    footprint,
    health,
    host,
    interfaces,
    links,
    members,
    mirror_changes,
    mirrors,
    modules,
    network,
    ocf,
    patching,
    probes,
    proxy,
    recovery,
    resync,
    retries,
    runner,
    shortage,
    sync,
    timers,
    traffic,
    unasked,
    updates,
    upload_folders,
)  # fmt: skip
from farmd.base.findings.finding import FindingKind


class LinkScope(Enum):
    """The nodes on which a cause must be. If the cause names services, the effect must be about those."""

    NODE = auto()
    PAIR = auto()
    """On either node of the effect's mirror."""
    CLUSTER = auto()
    DRAINER = auto()
    """On any node, if the cause is an operation that has drained the effect's node."""


@dataclass(frozen=True, slots=True)
class CausalLink:
    """Each of `causes` explains each of `effects`."""

    effects: frozenset[str]
    causes: frozenset[str]
    scope: LinkScope = LinkScope.NODE
    is_repetition: bool = False
    """The effect says nothing new, so the list of problems leaves it out, too."""


def codes(*kinds: FindingKind) -> frozenset[str]:
    """Return the codes of `kinds`."""
    return frozenset(kind.code for kind in kinds)


# fmt: off
# ---- what a cause means for clients. Any other error is a risk, and any other warning is only that ----

TAKEN_OUT = codes(members.NODE_DRAINED, members.NODE_LEAVING, members.NODE_LEFT)
UNDER_WAY = codes(patching.PATCH_UNDER_WAY, runner.OPERATION_UNDER_WAY)
PLANNED = TAKEN_OUT | UNDER_WAY | codes(
    runner.OPERATION_WAITS, health.SERVICE_STARTING,
    members.NODE_JOINING, traffic.NODE_RECOVERING, traffic.ROLL_UNDER_WAY, health.SERVICE_STOPPED,
    health.MODULE_STOPPED, mirrors.MIRROR_STOPPED, updates.APPLICATION_UPDATING,
)
STANDBY_BEHIND = codes(mirrors.NOT_IN_SYNC, agent.PEER_LOST, agent.RESYNC_FAILED, host.MIRROR_PORT_CLOSED)
"""Both nodes of a mirror report these. The one to look at is the standby."""
DATA_WARNINGS = codes(
    backups.BACKUP_FAILED, timers.TIMER_FAILED, timers.TIMER_UNSCHEDULED, mirrors.LINK_LEAVES_MIRROR,
    upload_folders.UPLOAD_STAYS_OPEN,
)
"""Data may be lost after these, but farmd cannot be sure. People are told, and the cluster stays healthy."""
RISKS = STANDBY_BEHIND | DATA_WARNINGS | codes(
    members.NODE_UNSEEN, members.NO_SPARE_VOTE, modules.MODULE_NOT_SERVING, modules.STANDBY_TEST_FAILED
)
"""Even as warnings, these mean that the next failure may not be survived."""

# ---- causes by what they do to a node. Most sets include the one before ----

AWAY = codes(members.NODE_FAILED, members.NODE_UNSEEN, members.NODE_LEFT, traffic.FARMD_STOPPED)
ISOLATED = AWAY | codes(
    network.HOST_ISOLATED, network.HOST_CANNOT_ANSWER, network.HOST_SETUP_FAILED, network.ADDRESS_CLAIMED,
    network.DUPLICATE_MAC, network.VIRTUAL_MAC_UNHEARD, network.FORWARDED_FRAMES_DROPPED, interfaces.FILTER_BYPASSED,
    interfaces.FENCE_BLOCKED, traffic.FILTER_LOST, bgp.BGP_CANNOT_ANNOUNCE, bgp.BGP_DAEMON_DOWN, bgp.BGP_NO_SESSION,
    bgp.BGP_NOT_EXPORTED,
)
KEPT_OUT = ISOLATED | codes(
    members.NODE_UNREACHABLE, members.WAITS_AFTER_BOOT, members.FARM_NOT_STARTED, members.TIEBREAKER_DOWN,
    members.TIEBREAKER_MOVING, members.GATEWAY_UNREACHABLE, configuration.CONFIG_DIFFERS, configuration.KEYS_DIFFER,
)
WITHOUT_LEASE = KEPT_OUT | codes(members.NODE_JOINING, members.NO_LEASE)
_LOSSY = codes(probes.LARGE_FRAMES_LOST, probes.LARGE_PACKETS_LOST)
WITHOUT_VOTE = AWAY | codes(
    members.NODE_JOINING, members.TIEBREAKER_DOWN, mirrors.VOTER_UNREACHABLE, mirrors.VOTER_UNUSABLE
)

_NO_AGENT = AWAY | codes(mirrors.MIRROR_STOPPED, mirrors.MIRROR_DOWN, mirrors.MIRROR_SILENT)
MIRROR_BROKEN = _NO_AGENT | _LOSSY | codes(
    members.NODE_JOINING, members.NO_LEASE, shortage.NODE_RUN_OUT,
    mirrors.SPLIT_BRAIN, mirrors.MIRROR_DISK_FULL, mirrors.MIRROR_IMAGE_FULL, mirrors.MIRROR_TROUBLE, agent.DISK_HANGS,
    agent.DISK_FAILED, agent.REPLICA_FULL, agent.REPLICA_UNWRITABLE, host.MIRROR_PORT_CLOSED,
    mirror_changes.STANDBY_KEEPS_LAYOUT, resync.OWN_FILES_IN_THE_WAY, recovery.RESTORE_UNFINISHED,
    resync.UNDO_LOG_UNUSABLE,
)
_AGENT_TROUBLE = codes(agent.RESYNC_FAILED, agent.STEPPED_DOWN, agent.ARBITER_FAILED, agent.FAILOVER_NOT_READY)
_PEER_MISSED = codes(mirrors.NOT_IN_SYNC, mirrors.MIRROR_TROUBLE, agent.PEER_LOST)
_UNREPLICATED = codes(mirrors.NOT_IN_SYNC, mirrors.NO_PRIMARY)
WITHOUT_REPLICA = MIRROR_BROKEN | _AGENT_TROUBLE | codes(agent.PEER_LOST)

TURNED_OFF = AWAY | TAKEN_OUT | codes(
    traffic.ROLL_UNDER_WAY, health.MODULE_STOPPED, updates.APPLICATION_UPDATING, modules.MODULE_FAILED
)
"""People may stop an application on a node that they have drained."""
UNWELL = codes(modules.MODULE_WAITS, modules.MODULE_NOT_SERVING)
NOT_RUNNING = TURNED_OFF | UNWELL | codes(health.SERVICE_STOPPED, modules.STANDBY_STOPPED)
_CLOSED = codes(host.PORT_CLOSED, probes.WRONG_SOURCE, probes.ROUTER_UNREACHABLE, probes.NETWORK_SPLIT)
_DEAF = codes(traffic.NO_LISTENER, probes.FLOATING_SERVICE_ENDED)
NOT_ANSWERING = NOT_RUNNING | ISOLATED | _CLOSED | _DEAF | _LOSSY | codes(traffic.NETWORK_CUT_OFF, network.VIP_CLAIMED)
_OLD_FILES = codes(
    sync.SYNC_BEHIND, sync.SYNC_UNCONFIRMED, sync.SYNC_PATH_LOST, sync.SYNC_NOT_RELOADED, sync.SYNC_AGENT_DOWN
)
_FAILS_CLIENTS = codes(balancing.NODE_FAILS_CLIENTS, balancing.NODE_SLOW, balancing.SHARE_RETURNING)
WITHOUT_CLIENTS = NOT_ANSWERING | WITHOUT_LEASE | _OLD_FILES | _FAILS_CLIENTS | codes(
    balancing.CLIENTS_GET_ERRORS, modules.MODULE_NOT_IN_FORCE, upload_folders.UPLOADS_BEHIND
)
_UNREAD_LOG = codes(access_logs.ACCESS_LOG_UNREADABLE, access_logs.ACCESS_LOG_NOT_UNDERSTOOD)
STOPPING = WITHOUT_CLIENTS | WITHOUT_REPLICA | _UNREPLICATED | codes(traffic.GROUP_UNSERVED, traffic.MODULE_UNSERVED)
"""The likely reasons for a service that is down."""
OF_A_START = UNWELL | _DEAF | _UNREPLICATED | _FAILS_CLIENTS | codes(
    traffic.PEER_CANNOT_SERVE, traffic.MODULE_UNSERVED, modules.MODULE_NOT_IN_FORCE, balancing.CLIENTS_GET_ERRORS,
    proxy.APPLICATION_UNREACHABLE,
)
"""What nodes report of a service that is starting or moving."""

_UNASKED = codes(unasked.NODE_UNASKED)

LINKS = (
    # Nodes
    CausalLink(codes(traffic.FARMD_STOPPED, mirrors.VOTER_UNREACHABLE), codes(members.NODE_FAILED), is_repetition=True),
    CausalLink(codes(members.NO_LEASE), codes(members.FARM_NOT_STARTED), is_repetition=True),
    CausalLink(codes(members.NODE_FAILED), codes(members.NODE_LEFT)),  # Not all nodes need have heard it leave.
    CausalLink(codes(members.NODE_UNSEEN), codes(members.NODE_FAILED, members.NODE_LEFT)),
    CausalLink(codes(traffic.FARMD_STOPPED), TAKEN_OUT | codes(members.NODE_UNSEEN)),
    CausalLink(codes(configuration.REVISION_NOT_TAKEN, modules.OLD_APPLICATION_RUNS), AWAY),
    CausalLink(codes(members.NODE_UNREACHABLE), ISOLATED),
    CausalLink(codes(members.NODE_JOINING, members.NODE_DRAINED), codes(members.NODE_LEAVING)),
    CausalLink(codes(members.NODE_JOINING), KEPT_OUT),
    CausalLink(codes(members.NO_LEASE), KEPT_OUT | codes(members.NODE_JOINING)),
    CausalLink(codes(members.NO_SPARE_VOTE, members.VOTERS_CHANGING), WITHOUT_LEASE),
    CausalLink(codes(members.SERVES_ALONE), AWAY | codes(members.NODE_JOINING), LinkScope.CLUSTER),
    CausalLink(codes(mirrors.VOTER_UNREACHABLE, mirrors.VOTER_UNUSABLE), AWAY | codes(members.NODE_JOINING)),
    CausalLink(codes(probes.PACKETS_LOST, engine.FRAMES_DIVERTED), codes(links.LINK_FULL)),
    CausalLink(codes(members.NODE_UNHEARD, probes.PACKETS_LOST, bgp.BGP_SESSION_DOWN), ISOLATED | TAKEN_OUT),
    CausalLink(_UNASKED, AWAY, is_repetition=True),
    CausalLink(_UNASKED, _LOSSY | codes(unasked.CLOCK_WRONG, network.ADDRESS_CLAIMED, network.DUPLICATE_MAC)),
    CausalLink(
        codes(probes.LARGE_PACKETS_LOST), codes(probes.LARGE_FRAMES_LOST), LinkScope.CLUSTER, is_repetition=True
    ),
    CausalLink(codes(mirrors.VOTER_UNREACHABLE, sync.SYNC_PEER_SILENT, upload_folders.UPLOADS_BEHIND), _LOSSY),
    # Planned operations
    CausalLink(OF_A_START, codes(health.SERVICE_STARTING), LinkScope.CLUSTER),
    CausalLink(codes(traffic.ROLL_UNDER_WAY), UNDER_WAY, LinkScope.CLUSTER),
    CausalLink(codes(members.NODE_DRAINED), UNDER_WAY, LinkScope.DRAINER),
    # Shared paths
    CausalLink(codes(sync.SYNC_PEER_SILENT, sync.SYNC_PEER_BEHIND), WITHOUT_LEASE | _OLD_FILES),
    CausalLink(codes(sync.SYNC_UNCONFIRMED), WITHOUT_LEASE | codes(sync.SYNC_AGENT_DOWN)),
    CausalLink(codes(upload_folders.UPLOADS_BEHIND), WITHOUT_LEASE | codes(
        upload_folders.UPLOADS_HALTED, upload_folders.UPLOADS_DISK_FULL, upload_folders.UPLOADS_DELETION_HELD
    )),
    # Mirrors
    CausalLink(_PEER_MISSED, codes(members.NODE_FAILED), is_repetition=True),
    CausalLink(codes(host.MIRROR_PORT_CLOSED), _NO_AGENT, LinkScope.PAIR),
    CausalLink(codes(agent.ARBITER_FAILED, agent.FAILOVER_NOT_READY), WITHOUT_VOTE, LinkScope.CLUSTER),
    CausalLink(codes(agent.PEER_LOST), MIRROR_BROKEN, LinkScope.PAIR),
    CausalLink(_AGENT_TROUBLE, MIRROR_BROKEN | codes(agent.PEER_LOST), LinkScope.PAIR),
    CausalLink(_UNREPLICATED, WITHOUT_REPLICA, LinkScope.PAIR),
    CausalLink(codes(mirrors.NO_PRIMARY), TURNED_OFF | codes(mirrors.NOT_IN_SYNC), LinkScope.PAIR),
    CausalLink(codes(unasked.REPLICA_WITHOUT_PEER), WITHOUT_REPLICA | _UNASKED, LinkScope.PAIR),
    # Modules
    CausalLink(codes(access_logs.ACCESS_LOG_SILENT), _UNREAD_LOG, is_repetition=True),
    CausalLink(codes(footprint.WRITES_NOT_MIRRORED), codes(modules.DATA_NOT_MIRRORED), is_repetition=True),
    CausalLink(codes(modules.STANDBY_STOPPED), _LOSSY | codes(traffic.NETWORK_CUT_OFF), is_repetition=True),
    CausalLink(codes(modules.STANDBY_STOPPED), codes(shortage.NODE_RUN_OUT), is_repetition=True),
    CausalLink(codes(
        modules.CHECK_NOT_RUN, modules.OLD_APPLICATION_RUNS, mirrors.MIRROR_DOWN, mirrors.MIRROR_SILENT,
        sync.SYNC_AGENT_DOWN,
    ), codes(shortage.NODE_RUN_OUT)),
    CausalLink(codes(modules.STANDBY_TEST_FAILED), codes(modules.STANDBY_LACKS_SERVICE), is_repetition=True),
    CausalLink(codes(health.MODULE_STOPPED), TAKEN_OUT | codes(health.SERVICE_STOPPED)),
    CausalLink(codes(modules.STANDBY_STOPPED), TURNED_OFF | codes(recovery.RESTORE_UNFINISHED)),
    CausalLink(codes(modules.STANDBY_TEST_FAILED), codes(
        modules.STANDBY_LACKS_OWNER, modules.LINKED_DATA_MISSING, modules.SETTINGS_INVALID,
        footprint.STANDBY_SETTINGS_DIFFER, ocf.AGENT_UNFIT,
    )),
    CausalLink(UNWELL, TURNED_OFF | WITHOUT_REPLICA | _UNREPLICATED | codes(
        sync.SYNC_PATH_LOST, modules.ROUTE_NOT_SET, modules.OLD_APPLICATION_RUNS, ocf.ROUTE_UNCONFIRMED,
        traffic.NETWORK_CUT_OFF,
    )),
    CausalLink(codes(modules.CHECK_FAILS), NOT_RUNNING | _DEAF),
    CausalLink(codes(retries.WORKER_FAILS), _LOSSY | codes(shortage.NODE_RUN_OUT, traffic.NETWORK_CUT_OFF)),
    # Clients
    CausalLink(_DEAF, codes(traffic.ROLL_UNDER_WAY, health.SERVICE_STOPPED), is_repetition=True),
    CausalLink(_DEAF, NOT_RUNNING),
    CausalLink(codes(traffic.NETWORK_CUT_OFF), TURNED_OFF | ISOLATED),
    CausalLink(_CLOSED, NOT_RUNNING | ISOLATED | _DEAF | codes(traffic.NETWORK_CUT_OFF)),
    CausalLink(codes(host.PORT_CLOSED), codes(probes.ROUTER_UNREACHABLE, probes.NETWORK_SPLIT)),
    CausalLink(codes(balancing.CLIENTS_GET_ERRORS, proxy.APPLICATION_UNREACHABLE), NOT_ANSWERING),
    CausalLink(_FAILS_CLIENTS, NOT_ANSWERING | codes(balancing.CLIENTS_GET_ERRORS)),
    CausalLink(_FAILS_CLIENTS, codes(balancing.GREEDY_CLIENT, balancing.OVERLOADED)),
    CausalLink(codes(balancing.CLIENTS_GET_ERRORS, balancing.FEW_ADDRESSES), codes(balancing.GREEDY_CLIENT)),
    CausalLink(codes(traffic.PEER_CANNOT_SERVE), WITHOUT_CLIENTS, is_repetition=True),
    CausalLink(codes(traffic.NODE_RECOVERING), WITHOUT_CLIENTS),
    CausalLink(codes(traffic.MODULE_UNSERVED), WITHOUT_CLIENTS | WITHOUT_REPLICA | _UNREPLICATED, LinkScope.PAIR),
    CausalLink(codes(health.NODE_UNAVAILABLE), _LOSSY | codes(
        traffic.ROLL_UNDER_WAY, health.SERVICE_STOPPED, balancing.NODE_FAILS_CLIENTS, traffic.NETWORK_CUT_OFF,
    ), is_repetition=True),
)

OF_AN_OUTAGE = UNWELL | _UNREPLICATED | codes(
    members.NODE_FAILED, members.NODE_UNSEEN, members.NO_SPARE_VOTE, members.VOTERS_CHANGING, members.NO_LEASE,
    members.WAITS_AFTER_BOOT, members.FARM_NOT_STARTED, mirrors.VOTER_IS_NEW, mirrors.VOTER_UNUSABLE,
    mirrors.REGISTERS_NOT_COPIED, mirrors.SPLIT_BRAIN, recovery.RESTORE_UNFINISHED, agent.PEER_LOST, agent.STEPPED_DOWN,
    agent.ARBITER_FAILED, agent.FAILOVER_NOT_READY, traffic.MODULE_UNSERVED, traffic.PEER_CANNOT_SERVE,
    traffic.NO_LISTENER,
)
"""The symptoms that a cause from `outages` replaces. A disk that has really failed stays in view."""
# fmt: on


@cache
def links_to(code: str) -> list[CausalLink]:
    """Return the causal links by which another finding may explain a finding with this `code`."""
    return [link for link in LINKS if code in link.effects]
