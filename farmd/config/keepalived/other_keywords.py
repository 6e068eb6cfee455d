# SPDX-License-Identifier: Apache-2.0
"""Decides the outcome of the keepalived.conf lines that lead to nothing in a module."""

from __future__ import annotations

import re

from farmd.config.keepalived.claims import Unneeded
from farmd.config.keepalived.statements import ConfStatement, LineFate

_GARP = ("master_delay", "master_repeat", "master_refresh_repeat", "lower_prio_delay", "lower_prio_repeat")
UNNEEDED_KEYWORDS = {
    Unneeded.OWN_SETTING: ("router_id", "max_auto_priority", "vrrp_priority", "debug", "promote_secondaries"),
    Unneeded.VRRP: (
        "virtual_router_id", "authentication", "version", "vrrp_version", "accept", "unicast_peer", "unicast_src_ip",
        "mcast_src_ip", "vrrp_mcast_group4", "check_unicast_src", "skip_check_adv_addr", "vrrp_skip_check_adv_addr",
    ),
    Unneeded.ANNOUNCEMENTS: tuple(f"{start}garp_{end}" for start in ("", "vrrp_") for end in _GARP),
    Unneeded.UNUSED: ("vrrp_script", "vrrp_track_process", "track_file", "vrrp_track_file", "virtual_server_group"),
}  # fmt: skip
"""Literal keywords and no patterns, so that a test scenario can cover each of them."""

_LOST = {
    "static_(ipaddress|routes|rules)": "move these into the node's own network configuration",
    "bfd_instance|track_bfd|BFD_CHECK": "farmd speaks no BFD: use a `ping` check",
    "net_namespace.*|vrf": "farmd serves its VIPs in the host's own namespace and routing table",
    "(startup|shutdown)_script": "make it the module's script bin/prestart or bin/poststop",
    "(vrrp_|lvs_)?notify_fifo(_script)?": "write a [[hook]], or read `farmctl events --follow`",
    "(notify|quorum)_(up|down)": "set up a webhook in [notify] of farm.toml, or read `farmctl events --follow`",
    "sorry_server.*": "a cluster has no server of last resort: let each node's web server show the error page",
    "[ul]threshold": "farmd does not limit connections: set the limit in the service",
    "persistence_engine": "farmd places clients by address and port only",
    "FILE_CHECK": "use `farmctl drain` or `farmctl node weight`, or a [[check]] with `sets_weight`",
    "regex.*": "the check cannot judge the page in this way: give it a `text` that the page must contain",
}
_DIFFERING = {
    "notify_(master_rx_lower_pri|deleted)": "farmd has no such event, so it never runs",
    "(vrrp_)?notify_priority_changes": "hooks run only when the state changes",
    "notification_email.*|smtp_.*|no_email_faults": "set up mail in [notify] of farm.toml",
    "enable_(snmp.*|traps|dbus)|snmp_.*|dbus_.*": "farmd has metrics and an API instead",
    "use_vmac.*|use_ipvlan|vmac_.*": "the VIP is at its owner's own MAC address",
    "no_accept|vrrp_strict|strict_mode": "the owner accepts packets for the VIP; use a firewall",
    "enable_script_security": "farmd also runs the scripts that keepalived refuses as insecure",
    "(vrrp_)?(min_)?(garp|gna).*": "the owner announces a VIP at once, then every 5 s, or less often above 25 VIPs",
    "advert_int|(vrrp_)?down_timer_adverts": "only `timing` in farm.toml says how soon a silent node is replaced",
    "vrrp_startup_delay|vrrp_delay_after_boot": "farmd does not wait; set the module's `boot_delay`",
    "interface_up_down_delays|linkbeat_.*": "the carrier is read each second; raise the check's `fall` to wait",
    "track_src_ip|track_group": "nothing watches that; add a [[check]] with an `address`",
    "default_interface": "a VIP is served on the cluster's `interfaces`",
    "lvs_sync_daemon.*|lvs_timeouts|lvs_flush.*": "a cluster has no table of connections",
    "quorum|hysteresis": "the cluster serves with any number of healthy nodes",
    "inhibit_on_failure": "a node that fails a check always keeps its open connections",
    "alpha|omega|warmup|ha_suspend|fast_recovery": "each node runs its own checks, and serves once they pass",
    "delay_before_retry": "a failed check is repeated at the latest after its `interval`",
    "bindto|bind_port|bind_if|fwmark": "the check runs on the real server itself",
    "SSL": "checks show no client certificate, and verify none",
    "http_protocol|enable_sni|sni_name|tls_compliant": "the check speaks HTTP/1.1, and sends its `host` as SNI",
    "(sh|mh)-fallback|flag-[13]|hashed|ip_family": "the clients of a failed node always go to the others",
    (
        "unicast_.*|mcast_.*|old_unicast_checksum|v3_checksum_as_v2|native_ipv6|(lower|higher)_prio_.*|auth_hmac"
        "|kernel_rx_buf_size|owner_ignore_adverts|.*timer_expired.*"
    ): "left out: farmd speaks no VRRP",
}
_OF_THE_PROCESS = ("instance", "use_pid_dir", "child_wait_time", "log_all_failures")
_USUAL_ADVERTS_S = (0.2, 1.0)
"""With shorter ones VRRP is faster than farmd's default timing. Longer ones are chosen to sit out a bad network."""
_REFRESH_S = 5
_REFRESHES_PER_S = 5


def mark_rest(holder: ConfStatement, vips: int) -> None:
    """Mark each statement below `holder` that has no outcome yet as unneeded, differing or lost.

    `vips` is the number of VIPs in the file.
    """
    for statement in holder.block:
        if statement.fate is not None:
            if statement.fate is not LineFate.LOST:
                mark_rest(statement, vips)
        elif claim := _unneeded_reason(statement, vips):
            statement.mark_claimed(claim)
        elif says := _explanation_for(_LOST, statement):
            statement.mark_lost(says)
        elif says := _explanation_for(_DIFFERING, statement):
            statement.mark_differing(says)
        elif holder.keyword == "global_defs" or statement.keyword in _OF_THE_PROCESS:
            statement.mark_differing("left out: farmd has no such setting")
        else:
            statement.mark_lost("the import does not know this word here; ask `keepalived --config-test`")


def _explanation_for(patterns: dict[str, str], statement: ConfStatement) -> str:
    return next((says for pattern, says in patterns.items() if re.fullmatch(pattern, statement.keyword)), "")


def _unneeded_reason(statement: ConfStatement, vips: int) -> Unneeded | None:
    """Return why farmd does not need `statement` in a file with `vips` VIPs, or None if no such reason is known."""
    keyword = statement.keyword
    if re.fullmatch(r"[0-9]*\.?[0-9]+", statement.words[-1]):
        time_s = float(statement.words[-1])
        if keyword == "advert_int" and _USUAL_ADVERTS_S[0] <= time_s <= _USUAL_ADVERTS_S[1]:
            return Unneeded.ADVERTS
        if keyword.removeprefix("vrrp_") == "garp_master_refresh" and time_s >= max(
            _REFRESH_S, vips / _REFRESHES_PER_S
        ):
            return Unneeded.ANNOUNCEMENTS
    return next((claim for claim, keywords in UNNEEDED_KEYWORDS.items() if keyword in keywords), None)
