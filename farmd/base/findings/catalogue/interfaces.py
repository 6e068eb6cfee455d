# SPDX-License-Identifier: Apache-2.0
"""What keeps filter, fence and VIPs from working on an interface."""

from farmd.base.errors import KernelError
from farmd.base.findings.catalogue import doctor
from farmd.base.findings.catalogue.system import FILE_UNREADABLE, FILE_UNWRITABLE
from farmd.base.findings.finding import Severity, error, refusal, warning

_RAISED = {"severity": Severity.REFUSAL, "raises": KernelError}
"""For the variant that ends a start or a command, of what `farmctl doctor` would have found before."""

FENCE_BLOCKED = error(
    "fence-blocked",
    "packets leave {me} by {interface} unseen by the fence, so its database might go on answering if the node hangs. "
    "It takes no clients that another node can serve",
    "If `tc qdisc show dev {interface}` lists `ingress`, delete that and let the program that made it use `clsact`. "
    "Otherwise give the filters in `tc filter show dev {interface} egress` a priority above 4804. "
    "Linux 6.6 and later need neither",
    runbook="node-unhealthy",
)
FILTER_BYPASSED = error(
    "filter-bypassed",
    "frames reach {me} by {interface} unseen by the filter, so it might answer other nodes' clients. "
    "It takes no clients that another node can serve",
    'Set `attach_mode = "auto"` in farm.toml here, and run `farmctl node reload`. If it is set, see `bpftool net`',
    runbook="node-unhealthy",
)
NATIVE_MODE_UNFIT = warning(
    "native-mode-unfit",
    "{interface} is in native mode, in which clients may be dropped: {cause}",
    'Run `farmctl node leave`, set `attach_mode = "auto"` in farm.toml, and restart farmd',
)

# ---- loading the filter ----

BPF_CALL_FAILED = refusal(
    "bpf-call-failed", "{subject}", "{what}: {cause}{log:? ({log})}", "{remedy}", raises=KernelError
)
"""`cause` is in the kernel's words, `log` in those of libbpf."""
FILTER_UNREADABLE = FILE_UNREADABLE.variant(
    text="the compiled filter cannot be read: {cause}", remedy="Build it: `python cext/build.py`"
)
PIN_DIR_NOT_MADE = FILE_UNWRITABLE.variant(
    text="the folder for pinned objects cannot be made: {cause}",
    remedy="Run farmd as root, and set `pin_dir` to a folder below /sys/fs/bpf whose name has no dot",
)
NOT_ON_BPFFS = doctor.PIN_DIR_NOT_BPFFS.variant(
    about="{pin_dir}", text="it is not on a bpffs", remedy="Set `pin_dir` to a folder below /sys/fs/bpf", **_RAISED
)
NO_FILTER_PINNED = refusal(
    "no-filter", "{pin_dir}", "no filter is pinned here", "Start farmd first: it loads the filter", raises=KernelError
)
FILTER_LACKS_TABLES = refusal(
    "filter-lacks-tables",
    "the filter",
    "it has no tables of configuration {config_id}",
    "Restart farmd",
    raises=KernelError,
)
FILTER_OVERTAKEN = refusal(
    "filter-overtaken",
    "the filter",
    "farmd has loaded a newer filter meanwhile",
    "Wait: another engine starts",
    raises=KernelError,
)

# ---- attaching it ----

TOO_MANY_INTERFACES = refusal(
    "too-many-interfaces",
    "interfaces",
    "the filter takes {most} interfaces, not {count}",
    "Name only those that clients use",
    raises=KernelError,
)
XDP_TAKEN = doctor.FOREIGN_XDP_PROGRAM.variant(
    about="interface {interface}",
    text="another XDP program is attached to it: {program} (id {number})",
    remedy="Stop what attached it, or remove it with `ip link set dev {interface} {mode} off`; see `bpftool net`. "
    'To keep it, set `attach_mode = "tc"` in farm.toml',
    **_RAISED,
)
NATIVE_MODE_REFUSED = doctor.NATIVE_XDP_REFUSED.variant(
    about="interface {interface}",
    text="{driver} refused native XDP: {cause}",
    remedy='Set `attach_mode = "auto"` in farm.toml',
    **_RAISED,
)
NATIVE_MODE_ON_BOND = NATIVE_MODE_UNFIT.variant(
    about="interface {interface}",
    text="a bond hands native XDP on to its members, of which the filter knows nothing",
    remedy=NATIVE_MODE_REFUSED.remedy,
    **_RAISED,
)

# ---- addresses ----

NO_INTERFACE_WITH_ADDRESS = doctor.MEMBER_ADDRESS_MISSING.variant(
    about="address {address}",
    text="the node has no interface with {address}",
    remedy="Configure it. If the node has a new address, write that into its [[member]] in farm.toml on a node that "
    "runs, and run `farmctl apply` there. If it is a clone, `farmctl join` makes a new node of it.",
    **_RAISED,
)
VIP_CONFIGURED_ELSEWHERE = doctor.VIP_ON_INTERFACE.variant(
    about="VIP {address}",
    text="it is configured on {interface}, so the kernel would announce this node's own MAC address for it",
    **_RAISED,
)
OWN_MAC_IS_VIRTUAL = doctor.VIRTUAL_MAC_IS_OWN.variant(
    about="interface {interface}",
    text="its own MAC address is the cluster's virtual MAC, so switches would learn it",
    remedy="Change virtual_mac in farm.toml, or the interface's.",
    **_RAISED,
)
IPV6_OFF_ON_LO = refusal(
    "ipv6-unavailable",
    "VIP {address}",
    "IPv6 is switched off on lo",
    "Switch it on: sysctl net.ipv6.conf.lo.disable_ipv6=0, or remove this VIP.",
    raises=KernelError,
)
MULTICAST_NOT_JOINED = IPV6_OFF_ON_LO.variant(
    about="interface {interface}",
    text="it cannot join {address}: {cause}",
    remedy="Switch IPv6 on for this interface, or remove the IPv6 VIPs",
)
