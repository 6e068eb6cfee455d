# SPDX-License-Identifier: Apache-2.0
"""What the operating system refuses: programs, files, processes, systemd and netlink."""

from farmd.base.errors import FarmError, KernelError, NotPermitted, TimedOut
from farmd.base.findings.finding import refusal

ROOT_NEEDED = refusal(
    "root-needed", "{subject}", "only root may do this", "Run the same command with sudo", raises=NotPermitted
)

# ---- programs ----

PROGRAM_MISSING = refusal("program-missing", "{program}", "it cannot be run: {cause}", "{remedy}", raises=KernelError)
PROGRAM_FAILED = refusal("program-failed", "{program}", "{cause}", "See `journalctl`", raises=KernelError)
"""`cause` is in the program's own words."""
SYSTEMCTL_FAILED = PROGRAM_FAILED.variant(about="`{program}`", remedy="See `journalctl -xe`")
UNITS_NOT_ENABLED = SYSTEMCTL_FAILED.variant(remedy="Run that command yourself")
SYSTEMD_RUN_FAILED = PROGRAM_FAILED.variant(about="systemd-run", remedy="Use farmctl on a node instead")
NFT_FAILED = PROGRAM_FAILED.variant(about="nftables table {table}", remedy="See `nft list ruleset`")
SYSTEMCTL_TIMED_OUT = refusal(
    "program-timed-out",
    "`{program}`",
    "it took longer than {within_s:g} s",
    "See `systemctl list-jobs`",
    raises=TimedOut,
)
NFT_TIMED_OUT = SYSTEMCTL_TIMED_OUT.variant(
    about="nft", text="it did not end within {within_s:g} s", remedy=NFT_FAILED.remedy, raises=KernelError
)
UNIT_FAILED = refusal("unit-failed", "{unit}", "{cause}", "See `journalctl -u {unit}`", raises=FarmError)
"""`cause` is in the words of the unit's program, or else the unit's state."""
FOLDERS_NOT_EXAMINED = refusal("folders-not-examined", "{folders}", "{cause}", "Name other folders", raises=FarmError)

# ---- files ----

FILE_UNWRITABLE = refusal(
    "file-unwritable", "{path}", "it cannot be written: {cause}", "Make room on its file system.", raises=KernelError
)
RUN_FILE_UNWRITABLE = FILE_UNWRITABLE.variant(
    remedy="Check the folder of engine_socket in farm.toml and its permissions."
)
DROP_IN_UNWRITABLE = FILE_UNWRITABLE.variant(remedy="See `systemctl cat`")
DROP_IN_NOT_DELETED = DROP_IN_UNWRITABLE.variant(text="it cannot be deleted: {cause}")
FILE_UNREADABLE = refusal(
    "file-unreadable", "{path}", "it cannot be read: {cause}", "Check farmd's resource limits", raises=KernelError
)

# ---- processes ----

NO_CGROUP2 = refusal(
    "cgroup-unusable",
    "cgroups",
    "cgroup v2 is not mounted",
    "Run `mount -t cgroup2 none /sys/fs/cgroup/unified`",
    raises=KernelError,
)
CGROUP_NOT_MADE = NO_CGROUP2.variant(about="cgroup {path}", text="cannot be made: {cause}", remedy="Run farmd as root")
CGROUP_NOT_LISTED = CGROUP_NOT_MADE.variant(
    text="its processes cannot be listed: {cause}", remedy=FILE_UNREADABLE.remedy
)
PROCESSES_HANG = refusal(
    "processes-hang",
    "processes {pids:,}",
    "they do not end",
    "They hang in the kernel: look at `dmesg`",
    raises=KernelError,
)
PROCESS_NOT_STARTED = PROGRAM_MISSING.variant(text="it cannot be started: {cause}", remedy="See the output of farmd")

# ---- the network stack ----

NETLINK_FORBIDDEN = refusal(
    "not-permitted-by-kernel",
    "{subject}",
    "the kernel does not permit it",
    "Run as root, or with CAP_NET_ADMIN.",
    raises=KernelError,
)
RAW_SOCKETS_FORBIDDEN = NETLINK_FORBIDDEN.variant(
    about="gateway {gateway}", text="this process may not open raw sockets", remedy="Run as root, or with CAP_NET_RAW."
)
NETLINK_FAILED = refusal(
    "netlink-failed", "{subject}", "the kernel answered: {cause}", "See `dmesg` for more.", raises=KernelError
)
ADDRESSES_NOT_LISTED = NETLINK_FAILED.variant(
    about="network addresses", text="they cannot be listed: {cause}", remedy="See `ip address`"
)
NAT_CONNECTIONS_NOT_LISTED = ADDRESSES_NOT_LISTED.variant(
    about="connections that NAT passes on", remedy="See `conntrack -L`"
)
SOCKETS_NOT_LISTED = ADDRESSES_NOT_LISTED.variant(about="TCP sockets behind the VIPs", remedy="See `ss -tn`.")
NO_TCP_DIAG = refusal(
    "tcp-diag-missing",
    SOCKETS_NOT_LISTED.about,
    "this kernel has no sock_diag for TCP",
    "Load it: modprobe tcp_diag.",
    raises=KernelError,
)
NO_SUCH_INTERFACE = refusal(
    "no-such-interface",
    "interface {interface}",
    "there is no such interface{known:? (there are: {known:,})}",
    "Correct `interfaces` in farm.toml; see `ip link`",
    raises=KernelError,
)
INTERFACE_MISNAMED = NO_SUCH_INTERFACE.variant(
    text="there is none of this name in this network namespace", remedy="{suggestion}"
)
INTERFACE_GONE = NO_SUCH_INTERFACE.variant(
    about="{subject}", text="the interface is gone", remedy="See `ip link` for the interfaces that exist."
)
CANNOT_LISTEN_FOR_FRAMES = refusal(
    "raw-socket-failed",
    "interface {interface}",
    "farmd cannot listen for frames on it: {cause}",
    "See `ip link`",
    raises=KernelError,
)
CANNOT_ASK_ABOUT_VIPS = CANNOT_LISTEN_FOR_FRAMES.variant(
    text="it cannot be asked about VIPs: {cause}", remedy="Run as root, or with CAP_NET_RAW, while the interface is up"
)
