# SPDX-License-Identifier: Apache-2.0
"""Writes the lists of codes into `farm-alerts.yml`. A cause in no list here gets one of two general alerts."""

import re
from pathlib import Path

from farmd.base.findings.catalogue import (
    access_logs,
    backups,
    balancing,
    changes,
    configuration,
    engine,
    footprint,
    host,
    interfaces,
    members,
    mirror_changes,
    mirrors,
    modules,
    network,
    ocf,
    patching,
    probes,
    runner,
    sync,
    timing,
    traffic,
    trials,
    updates,
)
from farmd.status.diagnosis.links import STANDBY_BEHIND, codes

FILE = Path(__file__).parents[1] / "farmd/status/metrics/files/farm-alerts.yml"

# fmt: off
OF_RISKS = {
    "FarmVipConflict": codes(network.VIP_CLAIMED),
    "FarmMemberDown": codes(members.NODE_FAILED, members.NODE_UNSEEN),
    "FarmApplicationGone": codes(traffic.NO_LISTENER),
    "FarmModuleSick": codes(modules.MODULE_FAILED, modules.MODULE_WAITS, modules.MODULE_NOT_SERVING),
    "FarmMirrorNotInSync": STANDBY_BEHIND,
    "FarmOverloaded": codes(balancing.OVERLOADED),
    "FarmGreedyClient": codes(balancing.GREEDY_CLIENT),
    "FarmStandbyBroken": codes(modules.STANDBY_TEST_FAILED),
    "FarmBackupOverdue": codes(backups.BACKUP_OVERDUE),
}
OF_WARNINGS = {
    "FarmNodeSlow": codes(balancing.NODE_SLOW, balancing.SHARE_RETURNING),
    "FarmCheckFails": codes(modules.CHECK_FAILS, modules.CHECK_NOT_RUN, modules.CONDITION_UNKNOWN),
    "FarmConfigDrift": codes(
        configuration.CONFIG_DIFFERS, configuration.CONFIG_PENDING, configuration.REVISION_NOT_TAKEN,
        modules.MODULE_NOT_IN_FORCE, engine.NEW_PORT_SILENT, engine.NEW_PORT_IN_USE,
    ),
    "FarmDatagramsRejected": codes(
        engine.HEARTBEAT_FLOOD, engine.PEER_HAS_OTHER_KEY, engine.PEER_MISNUMBERED, members.NODE_CLONED
    ),
    "FarmHeartbeatLoss": codes(
        probes.PACKETS_LOST, members.NODE_UNHEARD, engine.HEARTBEAT_PORT_CLOSED, engine.FRAMES_DIVERTED
    ),
}
WITHOUT_ALERT = codes(
    # What people have chosen, or are doing.
    members.NO_TIEBREAKER, members.ONE_VOTER, modules.NO_AUTOMATIC_FAILOVER, modules.CHECKS_PAUSED,
    sync.SYNC_LOCAL_CHANGE, configuration.CHANGE_UNCONFIRMED, configuration.EDIT_PUT_ASIDE, configuration.KEYS_EXPOSED,
    changes.NODE_TABLE_NOT_IN_FORCE, traffic.DRAINED_NODE_SERVES, members.TIEBREAKER_MOVING, members.VOTERS_CHANGING,
    mirrors.VOTER_IS_NEW, mirror_changes.LAYOUT_NOT_IN_FORCE, modules.RESTART_AFTER_UPDATE, updates.MIRROR_OUTDATED,
    patching.PATCH_UNDER_WAY, runner.OPERATION_UNDER_WAY, runner.OPERATION_WAITS,
    # Advice on a setup that works.
    balancing.FEW_ADDRESSES, engine.NO_REAL_TIME, engine.NO_PRIORITY, engine.MEMORY_NOT_LOCKED,
    network.NO_KERNEL_FENCE, network.ENGINE_WARNING, interfaces.NATIVE_MODE_UNFIT, timing.PAUSE_OUTLASTS_TIMING,
    probes.NETWORK_SPLIT, footprint.STANDBY_VERSION_DIFFERS,
    # What farmd cannot test.
    host.PORT_UNTESTED, probes.UDP_UNPROBED, ocf.ROUTE_UNTRIED, trials.STANDBY_NOT_TRIED, balancing.NODE_LONG_UNTRIED,
    access_logs.ACCESS_LOG_SILENT, access_logs.ACCESS_LOG_NOT_UNDERSTOOD,
    # FarmNotExclusive tells of it.
    members.SERVES_ALONE,
)
"""As warnings, these alert nobody."""
# fmt: on


def text() -> str:
    """Return the file with current lists. Each is the first match of `code` by a pattern in its alert."""
    general = {
        "FarmServiceAtRisk": frozenset().union(*OF_RISKS.values()),
        "FarmNeedsAttention": WITHOUT_ALERT.union(*OF_WARNINGS.values()),
    }
    rules = FILE.read_text()
    for alert, listed in (OF_RISKS | OF_WARNINGS | general).items():
        before = rf'(- alert: {alert}\n(?:(?!- alert:).)*?code[=!]~")[^"]*'
        rules, count = re.subn(before, rf"\g<1>{'|'.join(sorted(listed))}", rules, count=1, flags=re.DOTALL)
        if not count:
            raise SystemExit(f"{FILE}: the alert {alert} has no list of codes")
    return rules


if __name__ == "__main__":
    FILE.write_text(text())
