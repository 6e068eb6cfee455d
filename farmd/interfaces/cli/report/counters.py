# SPDX-License-Identifier: Apache-2.0
"""`farmctl debug counters`: what the filter did with packets, and why."""

from __future__ import annotations

from farmd.base.phrases import duration
from farmd.interfaces.cli.output import table
from farmd.interfaces.cli.session import Session, verb
from farmd.model.answers import ServiceTrafficData, TrafficData
from farmd.model.refusals import LimitData

_TRAFFIC = ("CONNECTIONS", "BYTES IN", "BYTES OUT", "RESETS", "ERRORS", "WAITING", "ANSWERS", "MEAN")


@verb(any_node=True)
def counters(session: Session) -> None:
    """Show how many packets were accepted and dropped, and why.

    The numbers are for this node, by rule, verdict and reason. They count from the first load of the filter.

    The second table has each rule's traffic. A request is data from a client, and the next data back is its answer.
    WAITING requests have no answer now. MEAN is the time to the answer. ERRORS are statuses from 500 in plain HTTP.
    The third table has each service's traffic. Its ERRORS include those that only an access log shows, as under TLS.
    Last come the clients that have hit a limit.
    """
    answer = session.client().counters()
    ordered = sorted(
        answer.data["counters"], key=lambda counter: (counter["rule"] or "", counter["verdict"], counter["reason"])
    )
    rows = [
        (counter["rule"] or "", counter["verdict"], counter["reason"], str(counter["packets"])) for counter in ordered
    ]
    shown = table(("RULE", "VERDICT", "REASON", "PACKETS"), rows, right=("PACKETS",))
    if traffic := answer.data.get("traffic"):
        rules = [_traffic_row(rule_traffic["rule"], rule_traffic, rule_traffic["answers"]) for rule_traffic in traffic]
        shown += "\n\n" + table(("RULE", *_TRAFFIC), rules, right=_TRAFFIC)
    if used := [
        service for service in answer.data.get("services", ()) if service["bytes_in"] or service["connections"]
    ]:
        services = [_traffic_row(service["service"], service, sum(service["answers_by_time"])) for service in used]
        shown += f"\n\nIn the {duration(used[0]['seconds'])} since farmd started, with the errors in access logs:\n"
        shown += table(("SERVICE", *_TRAFFIC), services, right=_TRAFFIC)
    for limit in answer.data.get("limits", ()):
        shown += f"\n\n{_limit_text(limit)}"
    session.print_answer(answer, shown)


def _limit_text(limit: LimitData) -> str:
    """Describe how many connection attempts exceeded a client limit, with a table of the clients that hit it."""
    outcome = "would have been refused, but this is a dry run" if limit["dry_run"] else "were refused"
    text = (
        f"Limits of {limit['name']}: {limit['over_connections']:,} attempts beyond the open connections "
        f"and {limit['over_connections_per_second']:,} beyond the rate {outcome}."
    )
    rows = [(client["client"], str(client["connections"]), str(client["attempts"])) for client in limit["clients"]]
    head = ("CLIENT", "OPEN", "ATTEMPTS")
    return f"{text}\n{table(head, rows, right=head[1:])}" if rows else text


def _traffic_row(name: str, traffic: TrafficData | ServiceTrafficData, answers: int) -> tuple[str, ...]:
    """Return the table cells for the traffic counters of the rule or service `name`, with the mean response time.

    `answers` is the number of answered requests, over which the mean is taken.
    """
    counts = (
        traffic["connections"],
        traffic["bytes_in"],
        traffic["bytes_out"],
        traffic["resets"],
        traffic["errors"],
        traffic["waiting"],
    )
    mean = f"{1000 * traffic['response_seconds'] / answers:.1f} ms" if answers else ""
    return (name, *map(str, counts), str(answers), mean)
