# SPDX-License-Identifier: Apache-2.0
"""Why a tool or a process does not start: something is in its way, or it has no use here."""

from farmd.findings.catalogue.member_commands import NOT_IN_A_CLUSTER
from farmd.findings.finding import refusal

FILE_EXISTS = refusal(
    "file-exists",
    "{path}",
    "it exists already, and farmctl overwrites no file",
    "Name another file, or move this one away first",
)
FOLDER_EXISTS = FILE_EXISTS.variant(about="{folder}", text="it exists", remedy="Choose another folder, or remove it")
NO_NODES_TO_ASK = NOT_IN_A_CLUSTER.variant(
    about="--node all",
    text="this server is in no farm, or has left it",
    remedy="Run it on a server that is in the farm, or name one server with --node",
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
