# SPDX-License-Identifier: Apache-2.0
"""Findings about a node whose clients fare worse than those of the others."""

from farmd.findings.finding import error, warning

_OUTCOME = (
    "{is_out:?; it takes no new clients}{is_lowered:?; it takes {percent} % of its weight}"
    "{is_needed:?; the other nodes cannot take more}"
)
_VARYING = ("cause", "percent", "is_out", "is_lowered", "is_needed")

NODE_SLOW = warning(
    "node-slow",
    "{server} is slower than the other nodes of {group}: {cause}" + _OUTCOME,
    "Look at the load of {server}, and at its application's log. It gets its share back by itself. "
    "If it is a smaller server, give it a lower weight",
    runbook="some-clients-fail",
    varying=_VARYING,
)
SHARE_RETURNING = warning(
    "share-returning",
    "{server} gets its share of {group} back step by step, and has {percent} % of its weight. Before that, {cause}",
    "Wait. If this comes again and again, look at the load of {server}, and at its application's log",
    runbook="some-clients-fail",
    varying=_VARYING,
)
NODE_FAILS_CLIENTS = error(
    "node-fails-clients",
    "{server} fails clients of {group}: {cause}" + _OUTCOME,
    "Read the application's error log. Once that is fixed, it gets its share back within a few minutes",
    runbook="some-clients-fail",
    varying=_VARYING,
)
