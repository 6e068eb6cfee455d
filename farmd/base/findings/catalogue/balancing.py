# SPDX-License-Identifier: Apache-2.0
"""Findings about nodes whose clients get late answers, or errors."""

from farmd.base.findings.finding import Severity, error, warning

_OUTCOME = (
    "{is_out:?; it takes no new clients}{is_lowered:?; it takes {percent} % of its weight}"
    "{is_needed:?; the other nodes cannot take more}"
)
_VARYING = ("cause", "percent", "is_out", "is_lowered", "is_needed")

NODE_SLOW = warning(
    "node-slow",
    "{server} is slower than the other nodes of {group}: {cause}" + _OUTCOME,
    "Look at its load, and at its application's log. It gets its share back by itself. "
    "If it is a smaller node, give it a lower weight",
    runbook="clients-fail#some-clients-fail",
    varying=_VARYING,
)
SHARE_RETURNING = warning(
    "share-returning",
    "{server} gets its share of {group} back step by step, and has {percent} % of its weight. Before that, {cause}",
    "Wait. If this comes again and again, look at the load of {server}, and at its application's log",
    runbook="clients-fail#some-clients-fail",
    varying=_VARYING,
)
NODE_FAILS_CLIENTS = error(
    "node-fails-clients",
    "{server} fails clients of {group}: {cause}" + _OUTCOME,
    "Read the application's error log. Once that is fixed, it gets its share back within a few minutes",
    runbook="clients-fail#some-clients-fail",
    varying=_VARYING,
)
NODE_UNTRIED = NODE_FAILS_CLIENTS.variant(
    text="{server} has given no good answer in {group} since it failed: {cause}",
    remedy="It has its share again, and its next clients will tell. Keep-alive clients stay on the other "
    "nodes. If you have repaired it, `systemctl restart farmd` there ends the probation without disturbing clients",
)
NODE_LONG_UNTRIED = NODE_UNTRIED.variant(severity=Severity.WARNING)

# ---- what the verdict finds in the traffic of all nodes ----

NODE_SLOW_WITH_SHARE = NODE_SLOW.variant(
    text="{server} is slower than the other nodes of {group}: {cause}",
    remedy="Look at the load of {server}, and at its application's log. `farmctl drain {server}` moves its clients"
    "{has_sessions:?. farmd does not move them by itself, because their affinity keeps sessions on one node}"
    '{is_fixed:?. farmd does not move them by itself, because {group} lacks balance = "load"}',
)
CLIENTS_GET_ERRORS = error(
    "clients-get-errors",
    "{group} answers with server errors on {serving}: {failed} of the last {clients} clients there got a status of 5xx",
    "Read the application's error log. If several nodes fail, look at what they share: a database, or a new release",
    runbook="clients-fail#some-clients-fail",
    nodes_in="serving",
)
MOST_REQUESTS_FAIL = CLIENTS_GET_ERRORS.variant(
    text="most requests of {group} fail on {server}, and other nodes do no better: {cause}",
    remedy="Read the application's error log. Look at what the nodes share, and at the clients in `farmctl top`",
    varying=("cause",),
)
FEW_ADDRESSES = warning(
    "few-addresses",
    "{group} has only {clients} client addresses, as behind a CDN or a proxy, so {busiest} answers {percent} % of "
    "its requests",
    'If the site keeps no sessions on its nodes, give its rules affinity = "client-ip-port"'
    "{is_module:?, with `farmctl module edit {group}`}",
    runbook="clients-fail#some-clients-fail",
    varying=("clients", "busiest", "percent"),
    nodes_in="busiest",
)
FEW_CLIENTS_GET_ERRORS = CLIENTS_GET_ERRORS.variant(severity=Severity.WARNING)
OVERLOADED = error(
    "overloaded",
    "{group} is much slower on all nodes than it was: answers take {now}, and usually {usual}",
    "`farmctl top --clients` shows who sends most. If the traffic is as usual, look at what the nodes share, such as "
    "a database",
    runbook="block-clients",
    varying=("now", "usual"),
    nodes_in="serving",
)
GREEDY_CLIENT = error(
    "greedy-client",
    "the client {address} overloads {group} with {percent} % of the load on {serving}: answers take {now}, and "
    "usually {usual}",
    "Unless it is a proxy of yours, run `farmctl block {address} --for 1h`. To stop the next such client, set "
    "`client_limits` to fewer connections than a node has workers",
    runbook="block-clients",
    varying=("now", "usual", "percent", "serving"),
    nodes_in="serving",
)
