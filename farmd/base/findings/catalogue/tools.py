# SPDX-License-Identifier: Apache-2.0
"""Why a tool or a process does not start or fails: something is in its way or missing, or it has no use here."""

from farmd.base.errors import BadRequest, FarmError, KernelError, TimedOut
from farmd.base.findings.catalogue.member_commands import NOT_IN_A_CLUSTER
from farmd.base.findings.catalogue.system import FILE_UNREADABLE, FILE_UNWRITABLE, PROGRAM_FAILED, PROGRAM_MISSING
from farmd.base.findings.finding import refusal

FILE_EXISTS = refusal(
    "file-exists",
    "{path}",
    "it exists already, and farmctl overwrites no file",
    "Name another file, or move this one away first",
)
FOLDER_EXISTS = FILE_EXISTS.variant(about="{folder}", text="it exists", remedy="Choose another folder, or remove it")
NO_NODES_TO_ASK = NOT_IN_A_CLUSTER.variant(
    about="--node all",
    text="this node is in no cluster, or has left it",
    remedy="Run it on a node that is in the cluster, or name one node with --node",
)
FLOOD_TEST_NOT_NEEDED = refusal(
    "behind-load-balancer",
    "flooding test",
    'with delivery "external" a load balancer chooses the node, so no switch has to flood',
    "You do not need this test",
)
NO_FILTER_TO_TRACE = FLOOD_TEST_NOT_NEEDED.variant(
    about="trace",
    text="with delivery external there is no filter: a load balancer outside decides",
    remedy="Trace on the balancer; `farmctl status` shows what this node's health URLs say",
)
TRACE_RUNNING = refusal(
    "trace-running", "trace", "another trace is running on this filter", "Wait for its end, or stop it"
)
METRICS_OFF = refusal(
    "metrics-off", "metrics", "they are off", "Run `farmctl cluster metrics on`", runbook="monitoring"
)
METRICS_ON_LOOPBACK = METRICS_OFF.variant(text="each node serves them only on its loopback address")
METRICS_PORT_TAKEN = refusal(
    "metrics-port-taken", "port {port}", "something else listens there on {nodes}", "Choose another with --port"
)
UNIT_STILL_RUNS = refusal("unit-still-runs", "{unit}", "its previous run has not ended", "Wait until that run ends")
API_SOCKET_IN_USE = refusal(
    "api-socket-taken",
    "API socket {path}",
    "another process serves it",
    "Stop that farmd first, or set another api_socket in farm.toml",
)
API_SOCKET_BLOCKED = API_SOCKET_IN_USE.variant(
    about="{path}",
    text="a file that is not a socket is in the way",
    remedy="Move it, or set another api_socket in farm.toml",
)
NEW_FILE_UNWRITABLE = FILE_UNWRITABLE.variant(remedy="Check the path", raises=FarmError)
DOCTOR_CANNOT_READ = FILE_UNREADABLE.variant(remedy="Run `farmctl doctor` as root. If you did, fix that error first")
FLOOD_TEST_FAILED = refusal(
    "flood-test-failed",
    "interface {interface}",
    "the flooding test failed: {cause}",
    "Run as root, or with CAP_NET_RAW, while the interface is up",
    raises=KernelError,
)
FILTER_DISAGREES = refusal(
    "filter-disagrees",
    "the filter on {node}",
    "it does not do what the nodes have agreed on",
    "Ask again. If this persists, restart farmd on that node, and report this with the output above",
    raises=FarmError,
)

# ---- other programs ----

CERTBOT_MISSING = PROGRAM_MISSING.variant(
    about="certbot",
    text="it is not installed",
    remedy="Install it on every node: apt install certbot",
    raises=FarmError,
)
CERTBOT_TIMER_MISSING = CERTBOT_MISSING.variant(
    text="it has no timer, such as {timer}", remedy="Install your distribution's package of it"
)
JOURNALCTL_MISSING = CERTBOT_MISSING.variant(
    about="logs", text="this machine has no journalctl", remedy="See `farmctl events`"
)
EDITOR_MISSING = CERTBOT_MISSING.variant(
    about="EDITOR",
    text="this node has no editor that farmctl knows",
    remedy="Install nano, or set the variable EDITOR",
    raises=BadRequest,
)
EDITOR_FAILED = PROGRAM_FAILED.variant(
    text="it ended with status {status}", remedy="Nothing has changed", raises=FarmError
)
TRACER_FAILED = EDITOR_FAILED.variant(about="the tracer", remedy="Report it with the lines above")
JOURNALCTL_FAILED = EDITOR_FAILED.variant(
    about="logs", text="journalctl could not show farmd's log", remedy="Run it as root, or see `farmctl events`"
)
CERTBOT_FAILED = EDITOR_FAILED.variant(
    about="certbot",
    text="it has failed with status {status}",
    remedy="See its message above. Each node must serve {folder} at /.well-known/acme-challenge",
)
ACCOUNT_NOT_MADE = CERTBOT_FAILED.variant(remedy="See its message above")
CERTBOT_NOT_SHARED = refusal(
    "certbot-not-shared",
    "certbot's hook",
    "no shared path has `certbot = true`",
    "Run `farmctl cluster certbot` again",
    raises=FarmError,
)
CERTBOT_NOT_SHARED_YET = CERTBOT_NOT_SHARED.variant(
    about="certbot",
    text="its directory is not shared yet",
    remedy="See `farmctl status`, then run this again",
    raises=TimedOut,
)
CERTIFICATE_NOT_RENEWED = refusal(
    "certificate-not-renewed",
    "--console",
    "certbot has kept the certificate that it had",
    "Add --force-renewal",
    raises=FarmError,
)

# ---- what a trace needs ----

BCC_MISSING = refusal(
    "bcc-unusable",
    "bcc",
    "the distribution's Python module bcc is not installed",
    "{advice} (bcc is not in the Python package index)",
    raises=FarmError,
)
BCC_IS_ANOTHER = BCC_MISSING.variant(text="{path} is another package of that name")
BCC_BROKEN = BCC_MISSING.variant(text="{path} cannot be loaded: {cause}", remedy="{advice}")
KERNEL_HEADERS_MISSING = refusal(
    "kernel-headers-missing",
    "kernel headers",
    "there are none for {release}, and bcc needs them to compile the probes",
    "{advice}",
    raises=FarmError,
)
KERNEL_TYPES_UNREADABLE = refusal(
    "kernel-types-unusable",
    "kernel types in {path}",
    "they cannot be read ({cause})",
    "Boot a kernel with CONFIG_DEBUG_INFO_BTF, as distributions build theirs",
    raises=KernelError,
)
KERNEL_TYPES_MISSING = KERNEL_TYPES_UNREADABLE.variant(text="{cause}")
KERNEL_TYPE_MISSING = KERNEL_TYPES_UNREADABLE.variant(text="{name} is not among them")
KERNEL_FIELD_MISSING = KERNEL_TYPES_UNREADABLE.variant(text="struct {name} has no field {field}")
KERNEL_SYMBOLS_HIDDEN = refusal(
    "kernel-symbols-hidden",
    "kernel symbols",
    "it does not tell where {function} is, so drops cannot be told apart",
    "Run as root, with kernel.kptr_restrict below 2",
    raises=KernelError,
)
KERNEL_SYMBOLS_UNREADABLE = DOCTOR_CANNOT_READ.variant(remedy="Run as root")
PROBES_NOT_ATTACHED = refusal(
    "trace-probes-failed",
    "trace probes",
    "bcc cannot compile or attach them: {cause}",
    "Run as root with CAP_BPF and CAP_PERFMON; if you did, report it with the lines above",
    raises=KernelError,
)
