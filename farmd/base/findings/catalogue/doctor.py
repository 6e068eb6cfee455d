# SPDX-License-Identifier: Apache-2.0
"""What `farmctl doctor` finds. It shows an error as `fail`, and a warning as `warn`."""

from farmd.base.findings.finding import error, warning

# ---- the server and its kernel ----

KERNEL_TOO_OLD = error(
    "kernel-too-old",
    "Linux {release} is older than {oldest}, and does not take the filter",
    "Boot Linux {oldest} or newer, or the newest kernel of your distribution",
)
BPF_JIT_OFF = warning(
    "bpf-jit-off",
    "the kernel interprets the filter instead of compiling it, so each packet costs more",
    "Set net.core.bpf_jit_enable=1 in /etc/sysctl.d, then run `sysctl --system`",
)
BTF_MISSING = error(
    "btf-missing",
    "the kernel has no type information (BTF), which the filter needs",
    "Boot a kernel with CONFIG_DEBUG_INFO_BTF, as distributions build theirs",
)
CAPABILITIES_MISSING = error("capabilities-missing", "this process lacks {missing}", "Run it, and farmd, as root")
FILTER_REFUSED = error("filter-refused", "{why}", "{remedy}")
PIN_DIR_NOT_BPFFS = error(
    "pin-dir-not-bpffs",
    "`pin_dir` in farm.toml is {pin_dir}, which is on no bpffs, so the filter cannot be kept there",
    "Set it to a folder below {_BPFFS}",
)
CLOCK_UNKNOWN = warning("clock-unknown", "the kernel does not tell its clock source", "Check that /sys is mounted")
CLOCK_STOPS_IN_PAUSE = warning(
    "clock-stops-in-pause",
    "the clock {clock_source} stands still while this virtual machine is paused, so after a pause this node may serve "
    "clients that other nodes have taken over",
    "Do not pause or migrate it while it serves, or boot it with clocksource=tsc if the host's TSC is stable",
)
CLOCK_SLOW = warning(
    "clock-slow",
    "the clock {clock_source} is slow to read",
    "Run `dmesg | grep -i tsc`: it says why the kernel does not use tsc",
)
REAL_TIME_REFUSED = warning(
    "real-time-refused",
    "the kernel refuses real-time scheduling ({realtime_refusal}): heartbeats may be late under load",
    "Grant CAP_SYS_NICE, and real-time bandwidth to the control group (cpu.rt_runtime_us on cgroup v1)",
)
MIRROR_UNLABELLED = warning(
    "mirror-unlabelled",
    "SELinux is {mode}, and the mirror at {paths} has no label, so confined services may be denied its files",
    "See `ausearch -m avc -ts boot`. With the mirror stopped, label its directory with `restorecon -R`",
)
MEMORY_LOCK_REFUSED = warning(
    "memory-lock-refused",
    "the kernel refuses to lock memory ({memory_lock_refusal}), so swapping may delay heartbeats",
    "Grant CAP_IPC_LOCK, or set LimitMEMLOCK=infinity in farmd's unit",
)

# ---- interfaces ----

INTERFACE_DOWN = error(
    "interface-down", "{interface} is down or has no carrier", "Plug its cable in, or run `ip link set {interface} up`"
)
FOREIGN_XDP_PROGRAM = error(
    "foreign-xdp-program",
    "{interface} has another XDP program, so the filter cannot be attached: {names}",
    "Stop what attached it, or run `ip link set dev {interface} {mode} off`",
)
VETH_NATIVE_MODE = error(
    "veth-native-mode",
    "{interface} is a veth in native mode, where the kernel loses the clients' packets",
    'Set `attach_mode = "auto"` in farm.toml',
)
NATIVE_XDP_REFUSED = warning(
    "native-xdp-refused",
    "{interface}: {driver} refused native XDP, so each packet costs more",
    "Run `dmesg`: the driver says why (often MTU, LRO or too few queues). Fix that and restart farmd",
)
NATIVE_XDP_UNLIKELY = warning(
    "native-xdp-unlikely",
    "{interface}: {driver} probably has no native XDP, so each packet will cost more",
    "The cluster works all the same. For more packets a second use a NIC whose driver has XDP",
)
MTU_TOO_LARGE = warning(
    "mtu-too-large",
    "{interface}: for an MTU of {size} not every driver has native XDP; without it each packet costs more",
    "If `farmctl status` does not say native, run `ip link set {interface} mtu {most}` and restart farmd",
)
RECEIVE_OFFLOADS_ON = warning(
    "receive-offloads-on",
    "{interface}: {features} is on, so the driver may refuse native XDP",
    "Run `ethtool -K {interface} {short}`, also at boot",
)
INTERFACE_CANNOT_FORWARD = error(
    "interface-cannot-forward",
    "{interface} ({what}) sends only from its own MAC address, so packets for other nodes would be lost",
    "Name the interface below it under `interfaces` in farm.toml, or use another delivery",
)
VETH_FORWARDING_LOSSY = warning(
    "veth-forwarding-lossy",
    "{interface} is a veth in native mode: packets for other nodes are lost, unless its other end has XDP or GRO and "
    "clients compute checksums themselves",
    'Set `attach_mode = "auto"` in farm.toml',
)
VLAN_OFFLOAD_ON = warning(
    "vlan-offload-on",
    "{interface}: the NIC removes VLAN tags, so the filter's ARP answers"
    "{directed:? and packets for other nodes} leave without one",
    "If clients reach the VIP through a tagged VLAN, run `ethtool -K {interface} rxvlan off`; if not, do nothing",
)
ONE_RECEIVE_QUEUE = warning(
    "one-receive-queue",
    "{interface}: 1 receive queue for {cpus} CPUs, so one CPU filters everything",
    "If `ethtool -l {interface}` shows that the NIC has more: ethtool -L {interface} combined {cpus}",
)
VIRTUAL_MAC_IS_OWN = error(
    "virtual-mac-is-own",
    "{interface} has the cluster's virtual MAC {mac} as its own, so switches bring clients only to this node",
    "Change `virtual_mac` in farm.toml, or the interface's own MAC",
)
VIRTUAL_MAC_DROPPED = error(
    "virtual-mac-dropped",
    "{interface} drops frames for the virtual MAC {mac}, so no client reaches this node",
    "Restart farmd, or run `bridge fdb add {mac} dev {interface} self permanent`",
    runbook="clients-fail#the-vip-is-silent",
)
ARP_SETTING_WRONG = error(
    "arp-setting-wrong",
    "{interface}: {setting} is {value}, so {effect}",
    "Set net.ipv4.conf.{sysctl_name}.{setting}={least}, and find the script that changes it back",
    runbook="clients-fail#some-clients-fail",
)
LINK_LOCAL_MISSING = error(
    "link-local-missing",
    "{interface} has no IPv6 link-local address (fe80::), so new IPv6 clients get no answer from this node",
    "Add one, with a number N that no other host has: ip address add fe80::N/64 dev {interface}",
)
RP_FILTER_STRICT = warning(
    "rp-filter-strict",
    "{interface}: rp_filter is strict, so it drops clients whom this node answers through another interface",
    "Set net.ipv4.conf.{sysctl_name}.rp_filter=2",
    runbook="clients-fail#some-clients-fail",
)

# ---- VIPs, ports, keys, peers and mirrors ----

VIP_ON_INTERFACE = error(
    "vip-on-interface",
    "{address} is on {interface}, so this node answers ARP for it with its own MAC and takes all clients",
    "Remove it there: ip address flush dev {interface} to {address}",
    runbook="clients-fail#some-clients-fail",
)
VIP_WITHOUT_FILTER = error(
    "vip-without-filter",
    "{address} is on lo, but no filter is attached, so this node answers every client",
    "Start farmd, or remove all VIPs from this node: farmd --purge",
)
VIP_NOT_ON_LO = error(
    "vip-not-on-lo",
    "{address} is not on lo, so the kernel drops the packets that the filter accepts",
    "Restart farmd, or: ip address add {address}/{prefix} dev lo",
    runbook="clients-fail#the-vip-is-silent",
)
IPVS_UNTRACKED = warning(
    "ipvs-untracked",
    "IPVS does not track connections here, so a drain, a new weight or a node that comes back cuts them",
    "Set net.ipv4.vs.conntrack=1 in /etc/sysctl.d, then run `sysctl --system`. The firewall also needs a rule that "
    "uses connection tracking, such as `ct state invalid counter`",
)
VIP_ON_OTHER_HOST = error(
    "vip-on-other-host",
    "another host has {address} too, and takes its clients: its MAC is {macs}",
    "Find it by its MAC in the switch's address table, and remove {address} from it",
    runbook="clients-fail#the-vip-is-silent",
)
GATEWAY_UNANSWERED = warning(
    "gateway-unanswered",
    "{address} does not answer on {interface}: if the other node fails, this one stops serving, too",
    "Check `gateway` in farm.toml against `ip route`, then the router and the cable",
)
MEMBER_ADDRESS_MISSING = error(
    "member-address-missing",
    "farm.toml gives this node the address {address}, but no interface has it",
    "Give an interface this address, or correct farm.toml",
)
HEARTBEAT_PORT_IN_USE = error(
    "heartbeat-port-in-use", "{place} is used by {who}", "Stop that process, or set another `port` in every farm.toml"
)
HEARTBEAT_PORT_UNUSABLE = error(
    "heartbeat-port-unusable", "{place} cannot be used: {why}", "Run the doctor, and farmd, as root"
)
FIREWALL_LACKS_RULES = warning(
    "firewall-lacks-rules", "{firewall} has no rule for {ports}", "Run `farmctl node firewall --open`"
)
KEY_FILE_MISSING = error(
    "key-file-not-found",
    "{path} does not exist",
    "Copy it from another node, or for a new cluster: farmctl cluster keygen {path}",
)
KEY_FILE_READABLE = error(
    "key-file-readable",
    "{path} has mode {mode:04o}: others can read it",
    "chmod 600 {path}",
    runbook="config-stuck#keys-are-exposed",
)
KEY_FILE_UNUSABLE = error("key-file-unusable", "{path} is unusable: {problem}", "Copy it again from another node")
PEER_NOT_SERVING = warning(
    "peer-not-serving", "{peer} is {state}", "If it should serve, run `farmctl status` on {peer}"
)
PEER_UNHEARD = error(
    "peer-unheard",
    "{peer} is {state}: its addresses answer, but its farmd is not heard",
    "Check on {peer} that farmd runs, with the same key and farm.toml, and that no firewall drops UDP",
    runbook="node-lost",
)
PEER_UNREACHABLE = error(
    "peer-unreachable",
    "{peer} does not answer at {addresses}",
    "Check that {peer} is switched on and in the same network: cable, VLAN, bridge",
    runbook="node-lost",
)
PEER_UNCHECKED = warning(
    "peer-unchecked",
    "{peer} was not checked: {where} is behind a router, and farmd does not run here",
    "Start farmd on both nodes and run the doctor again, or try `ping {address}`",
)
FARMD_NEVER_STARTED = warning(
    "farmd-never-started", "farmd has not been started here yet", "Run `systemctl start farmd`"
)
FARMD_NOT_ANSWERING = error(
    "farmd-not-answering",
    "farmd does not answer on {subject}",
    "Run `systemctl start farmd`. If that does not help, see `journalctl -u farmd`",
)
MIRROR_UNCHECKED = warning(
    "mirror-unchecked", "mirror {mirror} was not checked: farmd does not answer", "Run the doctor again when it does"
)
MIRROR_WOULD_NOT_RESTART = warning(
    "mirror-would-not-restart", "mirror {mirror} would not start again: {subject}: {cause}", "{remedy}"
)
MIRROR_GUARD_MOUNT_FAILED = error(
    "mirror-cover-failed",
    "mirror {mirror}: {trouble}; {why}",
    "Stop the programs that use it, then run `farmctl mirror cover`",
    runbook="replicas-differ#unguarded-writes",
)
MIRROR_NOT_SERVING = error(
    "mirror-not-serving",
    "mirror {mirror}: {why}",
    "See `farmctl status {mirror}` on both nodes",
    runbook="no-primary",
)
MIRROR_ONE_REPLICA = warning(
    "mirror-one-copy",
    "mirror {mirror} has only one current replica: {why}",
    "See `farmctl status {mirror}` on both nodes",
    runbook="replicas-differ#a-resync-is-stuck",
)

# ---- behind a load balancer ----

FENCE_UNCHECKED = warning(
    "fence-unchecked", "only root can see whether the kernel has a fence", "Run `farmctl doctor` as root"
)
FENCE_REFUSED = warning(
    "fence-refused",
    "the fence cannot be loaded, so a database might go on answering if this node hangs: {why}",
    "Run `farmctl doctor` as root. The fence needs Linux 6.1 or newer with BTF. A node without a database needs none",
)
FENCE_ABSENT = warning(
    "fence-absent",
    "the kernel has no fence: if this node hangs, its database may go on answering",
    "`farmctl status` says why",
)
LEFTOVER_FILTER = error(
    "leftover-filter",
    "{interface} still has farmd's filter (id {number}), which drops most clients",
    "Restart farmd: it removes the filter",
)
ARP_SETTING_BEHIND_BALANCER = warning(
    "arp-setting-behind-balancer",
    "{interface}: {setting} is {value}, so the kernel may answer for a VIP that the balancer answers for",
    "farmd sets {least} when it starts. If farmd runs, find the script that changes it back",
)
VIP_NOT_ON_HOST = error(
    "vip-not-on-host",
    "{address} is not on this host, so the kernel drops packets for it",
    "Restart farmd",
    runbook="clients-fail#the-vip-is-silent",
)
HEALTH_URL_NOT_OK = warning(
    "health-url-not-ok",
    "{url} says {status}: {answer}",
    "Load balancers send no clients here. `farmctl status` says why",
    runbook="node-unhealthy",
)
HEALTH_URL_SILENT = error(
    "health-url-silent",
    "{url} does not answer ({why}), so load balancers send no clients here",
    "See `journalctl -u farmd`; another program may have the port",
    runbook="node-unhealthy",
)

# ---- the flooding test ----

FLOOD_TEST_UNHEARD = warning(
    "flood-test-unheard",
    "{interface}: no test frame of {peer} arrived",
    "Run `farmctl doctor --flood-test` on {peer} at the same time",
)
FLOODING_BLOCKED_IN = error(
    "flooding-blocked-in",
    "{interface}: only broadcasts of {peer} arrive, not its frames to the virtual MAC",
    "{remedy}",
    runbook="clients-fail#some-clients-fail",
)
FLOODING_BLOCKED_OUT = error(
    "flooding-blocked-out",
    "{interface}: only our broadcasts reach {peer}, not our frames to the virtual MAC",
    "{remedy}",
    runbook="clients-fail#some-clients-fail",
)
FLOOD_TEST_INCOMPLETE = warning(
    "flood-test-incomplete",
    "{interface}: frames of {peer} to the virtual MAC arrive, but it did not say whether ours do",
    "Run the test on both nodes at the same time, or for longer: --for 20",
)
