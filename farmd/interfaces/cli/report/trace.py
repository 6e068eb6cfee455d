# SPDX-License-Identifier: Apache-2.0
"""`farmctl debug trace`: live samples of what the filter on this node did, and of what became of VIP connections."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import IO, Annotated, Any

import typer

from farmd.base.errors import error_from
from farmd.base.findings.catalogue.tools import TRACER_FAILED
from farmd.base.findings.catalogue.usage import BAD_TRACED_CLIENT, BAD_TRACED_VIP, BAD_VERDICT
from farmd.base.places import DEFAULT_CONFIG
from farmd.interfaces.cli.options import ConfigOption
from farmd.interfaces.cli.output import Style, local_clock, print_note, say, say_json
from farmd.interfaces.cli.report.explain import Endpoint
from farmd.interfaces.cli.session import Session, verb

_COLOURS = {"pass": "green", "tx": "green", "drop": "yellow"}
_VERDICTS = ("pass", "drop", "tx")
_LAST_LINES = 20
_END_PATIENCE_S = 5.0


@verb()
def trace(
    session: Session,
    config: ConfigOption = DEFAULT_CONFIG,
    client: Annotated[str | None, typer.Option("--client", metavar="CIDR", help="Only these clients")] = None,
    vip: Annotated[str | None, typer.Option("--vip", metavar="IP", help="Only this VIP")] = None,
    verdict: Annotated[
        list[str] | None, typer.Option("--verdict", metavar="pass|drop|tx", help="Only these verdicts; repeatable")
    ] = None,
    rate: Annotated[
        int, typer.Option("--rate", metavar="N", min=10, max=10_000, help="At most N events a second")
    ] = 100,
    seconds: Annotated[float, typer.Option("--for", metavar="SECONDS", min=0.1, max=3600, help="How long")] = 30,
    limit: Annotated[int | None, typer.Option("--limit", metavar="N", min=1, help="End after N events")] = None,
    pcap: Annotated[
        Path | None,
        typer.Option(
            "--pcap",
            metavar="FILE",
            readable=False,
            help="Also write the first bytes of each packet into this file, for Wireshark",
        ),
    ] = None,
) -> None:
    """Show packets that the filter classifies now.

    The trace also shows resets, retransmits and drops of VIP connections. Each packet has the filter's verdict with its
    reason, rule, bucket and owner. The last lines say how many packets the filter classified altogether. Needs root,
    python3-bpfcc and kernel headers.

    The verdict `tx` means that the filter answered the packet itself, or sent it on to another node.
    """
    from farmd.config.farm import reader

    arguments = ["--config", str(config), "--rate", str(rate), "--seconds", str(seconds)]
    arguments += _filter_arguments(client, vip, verdict or [])
    reader.load(config)  # Report errors in the file as `check-config` does.
    arguments += [] if limit is None else ["--limit", str(limit)]
    arguments += [] if pcap is None else ["--pcap", str(pcap.absolute())]
    with _tracer(arguments) as lines:
        for line in lines:
            event = json.loads(line)
            if event["type"] == "error":
                raise error_from(event)
            if session.json:
                say_json(event, stream=True)
            else:
                _print_trace_event(event, session.style)


def _filter_arguments(client: str | None, vip: str | None, verdicts: list[str]) -> list[str]:
    """Validate --client, --vip and --verdict, and return them as arguments for the tracer. Raises BadRequest."""
    checked = []
    try:
        checked += ["--client", str(ip_network(client, strict=False))] if client else []
    except ValueError as error:
        raise BAD_TRACED_CLIENT.error(client=client) from error
    try:
        checked += ["--vip", str(ip_address(vip))] if vip else []
    except ValueError as error:
        raise BAD_TRACED_VIP.error(vip=vip) from error
    for verdict in verdicts:
        if verdict not in _VERDICTS:
            raise BAD_VERDICT.error(verdict=verdict, known=_VERDICTS)
        checked += ["--verdict", verdict]
    return checked


@contextmanager
def _tracer(arguments: list[str]) -> Iterator[Iterator[str]]:
    """Start the tracer process, and yield its output lines. Leaving the context ends the process and its probes."""
    with tempfile.TemporaryFile("w+") as complaints:
        command = [sys.executable, "-P", "-m", "farmd.cluster.trace", *arguments]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=complaints, text=True) as process:
            assert process.stdout is not None  # we asked for a pipe
            try:
                yield _output_lines(process, process.stdout, complaints)
            finally:
                process.terminate()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(_END_PATIENCE_S)
                process.kill()


def _output_lines(process: subprocess.Popen[str], output: IO[str], complaints: IO[str]) -> Iterator[str]:
    """Yield each line of the tracer's `output`, and raise FarmError at the end if its `process` has failed.

    `complaints` is the file with the tracer's stderr. Its end is printed before an error event, and after a failure.
    """
    for line in output:
        if json.loads(line)["type"] == "error":
            _print_stderr(complaints)
        yield line
    if process.wait() != 0:
        _print_stderr(complaints)
        raise TRACER_FAILED.error(status=process.returncode)


def _print_stderr(complaints: IO[str]) -> None:
    complaints.seek(0)
    for line in complaints.read().splitlines()[-_LAST_LINES:]:
        print_note(line)


def _print_trace_event(event: dict[str, Any], style: Style) -> None:
    """Print one event of the tracer: packets to stdout, the start and the summary to stderr."""
    if event["type"] == "start":
        for attachment in event["interfaces"]:
            print_note(f"tracing {event['node']}: {attachment['interface']}, {attachment['mode']} mode")
    elif event["type"] == "summary":
        print_note(_trace_summary(event))
    else:
        say(_packet_line(event, style))


def _packet_line(event: dict[str, Any], style: Style) -> str:
    """Format a traced packet or connection event as one line: time, endpoints, verdict, reason, rule and bucket."""
    place = f"bucket {event['bucket']} of {event['owner'] or 'no node'}" if event["bucket"] is not None else ""
    label = event["type"] if event["type"] != "verdict" else event["verdict"]
    why = (
        event["detail"] if event["type"] != "verdict" else event["reason"] or "reason unknown: buckets moved meanwhile"
    )
    words = (
        _time_with_ms(event["at"]),
        f"{Endpoint(event['client'], event['port'])} > {Endpoint(event['vip'], event['vport'])}",
        f"{event['protocol']} {event['flags']}".strip(),
        style(label, _COLOURS.get(label, "red")),
        why,
        event["rule"],
        place,
    )
    return "  ".join(word for word in words if word)


def _time_with_ms(at: str) -> str:
    return f"{local_clock(at)}.{at.partition('.')[2][:3]}"


def _trace_summary(event: dict[str, Any]) -> str:
    """Format the tracer's last event: the numbers of shown and suppressed events, and the filter's packet counts."""
    suppressed = sum(event["suppressed"].values())
    lines = [f"{event['events']} events" + (f"; {suppressed} more were not shown: raise --rate" if suppressed else "")]
    lines += [
        f"  counted  {counter['rule'] or '-'}  {counter['reason']}  {counter['packets']}"
        for counter in event["counted"]
    ]
    return "\n".join(lines)
