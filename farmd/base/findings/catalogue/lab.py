# SPDX-License-Identifier: Apache-2.0
"""Why a lab is not built, or does not do what it is asked."""

from farmd.base.errors import FarmError, NotFound, TimedOut
from farmd.base.findings.catalogue.system import (
    FILE_UNREADABLE,
    NETLINK_FORBIDDEN,
    PROCESSES_HANG,
    PROGRAM_FAILED,
    PROGRAM_MISSING,
    ROOT_NEEDED,
)
from farmd.base.findings.finding import refusal

_LAB = "lab {lab}"

# ---- building ----

LAB_NEEDS_ROOT = ROOT_NEEDED.variant(about="lab", text="network namespaces need root")
LAB_LACKS_TOOLS = PROGRAM_MISSING.variant(
    about="lab", text="missing here: {programs:,}", remedy="Install with: apt-get install {packages}", raises=FarmError
)
LAB_PLAN_INVALID = refusal(
    "lab-plan-invalid", "lab '{lab}'", "not a lab's name", "Use 1 to 8 lower-case letters and digits", raises=FarmError
)
LAB_NODE_COUNT = LAB_PLAN_INVALID.variant(text="{nodes} nodes", remedy="Ask for 1 to {most} nodes")
LAB_NETWORK_COUNT = LAB_PLAN_INVALID.variant(text="{networks} networks", remedy="Ask for 1 or 2 networks")
LAB_CLIENT_COUNT = LAB_PLAN_INVALID.variant(
    text="{clients} clients with {addresses} addresses each",
    remedy="Ask for at least one client and at most {most} addresses in all",
)
LAB_UNKNOWN_DEBIAN = LAB_PLAN_INVALID.variant(
    text="there are no servers with Debian {debian:,}", remedy="Ask for Debian {known}"
)
LAB_CONTAINERS_UNFIT = LAB_PLAN_INVALID.variant(
    text="containers need whole servers with Debian 13", remedy="Ask for --servers, and for the engine docker or podman"
)
LAB_DELIVERY_NOT_ROUTED = LAB_PLAN_INVALID.variant(
    text="delivery {delivery} does not cross routers", remedy="Ask for delivery external"
)
LAB_ROUTED_WITH_MANAGER = LAB_PLAN_INVALID.variant(
    text="a routed lab sets its servers' addresses itself", remedy="Ask for no network manager"
)
LAB_EDGE_NOT_ALONE = LAB_PLAN_INVALID.variant(
    text="the edge sets the nodes' default routes itself", remedy="Ask for no routing and no network manager"
)
LAB_FLOOD_ON_STRICT_SWITCH = LAB_PLAN_INVALID.variant(
    text="delivery flood does not get through a strict switch", remedy="Ask for delivery directed"
)
LAB_EXISTS = refusal(
    "lab-exists", _LAB, "it exists already, with other options", "Run `farmctl lab down`, or use another name"
)
LAB_BUSY = refusal("lab-busy", _LAB, "another process is building or removing it", "Wait for it")
DEMO_RUNNING = LAB_BUSY.variant(about="demo", text="another demo runs on this machine", remedy="Wait for it, or end it")
NO_SUCH_LAB = refusal(
    "no-such-lab", _LAB, "there is no such lab on this machine", "Run `farmctl lab up --name {lab}`", raises=NotFound
)
LAB_STATE_UNREADABLE = FILE_UNREADABLE.variant(
    text="unreadable: {cause}", remedy="Run `farmctl lab down --name {lab}`", raises=FarmError
)

# ---- commands ----

NO_SUCH_LAB_HOST = refusal(
    "no-such-lab-host", "{host}", "lab {lab} has no such host", "Use one of {known:,}", raises=FarmError
)
LAB_WITHOUT_SERVERS = refusal(
    "not-in-this-lab", _LAB, "its nodes are not whole servers", "Build one with `--servers 3`"
)
LAB_WITHOUT_ROUTER = LAB_WITHOUT_SERVERS.variant(text="it has no router", remedy="Build one with `--routing hosts`")
LAB_CANNOT_GROW = LAB_WITHOUT_SERVERS.variant(
    text="no server can be added to a lab with a witness, a router or a strict switch",
    remedy="Build it with one more server, and leave that out of the cluster at first",
)
HOST_WITHOUT_FARMD = LAB_WITHOUT_SERVERS.variant(
    about="{host}", text="it runs no farmd", remedy="Name a node or the witness"
)
HOST_WITHOUT_LINK = HOST_WITHOUT_FARMD.variant(text="it has no link to network {network}", remedy="It has {links}")
LAB_PROCESS_MISSING = refusal("lab-host-stopped", "{host}", "no {processes} runs there", "See `farmctl lab status`")
LAB_SERVER_OFF = LAB_PROCESS_MISSING.variant(text="it is off", remedy="Run `farmctl lab start {host}`")
HOST_IN_TWO_GROUPS = refusal(
    "lab-split-invalid", "{host}", "it is in two groups of the split", "Name each host once", raises=FarmError
)
NO_EVENT_YET = refusal("no-such-event", "event {type}", "{host} has none after {after}", "Wait for it", raises=NotFound)

# ---- waiting ----

LAB_TIMED_OUT = refusal(
    "lab-timed-out",
    _LAB,
    "the lab waited {within_s:.0f} s in vain until {what}{last:?; the last answer was: {last}}",
    "Read the nodes' logs",
    raises=TimedOut,
)
LAB_SERVER_TIMED_OUT = LAB_TIMED_OUT.variant(about="{host}", remedy="Read {log}")
LAB_DISK_STILL_MOUNTED = LAB_TIMED_OUT.variant(
    about="{path}",
    text="another process still has it mounted",
    remedy="End the processes that `fuser -vm {device}` shows",
)
CONNECTIONS_UNANSWERED = LAB_TIMED_OUT.variant(
    about="long-lived connections",
    text="only {answered} of {count} connections were answered within {within_s:.0f} s",
    remedy="See `farmctl lab status` and the nodes' logs",
    raises=FarmError,
)
LAB_PROCESSES_HANG = PROCESSES_HANG.variant(
    about="{namespace}",
    text="processes {pids:,} do not end",
    remedy="They hang in the kernel; look at dmesg",
    raises=FarmError,
)
LAB_SERVER_HANGS = LAB_PROCESSES_HANG.variant(text="its processes do not end", raises=TimedOut)

# ---- programs ----

LAB_TOOL_FAILED = PROGRAM_FAILED.variant(
    about="{subject}", text="`{program}` failed: {cause}", remedy="Run `farmctl lab down` and try again"
)
LAB_PROGRAM_NOT_STARTED = LAB_TOOL_FAILED.variant(text="`{program}` did not start", remedy="Read {log}")
LAB_SERVER_COMMAND_FAILED = LAB_TOOL_FAILED.variant(remedy="Look at it with `farmctl lab exec`", raises=FarmError)
LAB_DISK_NOT_BUILT = LAB_SERVER_COMMAND_FAILED.variant(about="lab's disk", remedy="All of its output is in {log}")
LAB_NOT_REMOVED = LAB_SERVER_COMMAND_FAILED.variant(
    about=_LAB, text="it is not removed: {cause}", remedy="Fix that, then run `farmctl lab down` again"
)
NO_LOAD_REPORT = LAB_SERVER_COMMAND_FAILED.variant(
    about="wrk", text="it printed no report: {output}", remedy="Run it by hand on a client"
)
NAMESPACE_NOT_ENTERED = NETLINK_FORBIDDEN.variant(text="cannot enter it: {cause}", remedy="Run as root")
