# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.cluster.trace`: the process behind `farmctl debug trace`. One JSON object a line on stdout.

An error is the last line, of type "error", with the parts of a FarmError; the exit status is then 1.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
from collections.abc import Sequence
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any

from farmd.base.clock import utc_of_s
from farmd.base.envelope import error_data
from farmd.base.errors import FarmError
from farmd.cluster.filter.reasons import Verdict
from farmd.cluster.trace import tracer
from farmd.config.farm import reader


def main(argv: Sequence[str]) -> int:
    """Run the trace that `argv` describes. Return 0 when it reaches its time or line limit, or 1 after an error."""
    options = vars(_parse(argv))
    path = options.pop("config")
    verdicts = frozenset(options.pop("verdict") or Verdict)
    try:
        tracer.run(reader.load(path), tracer.TraceRequest(verdicts=verdicts, **options), _emit)
    except FarmError as error:
        _emit({"type": "error", **error_data(error)})
        return 1
    return 0


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="farmd.cluster.trace", description="The process behind `farmctl debug trace`."
    )
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--client", type=lambda text: ip_network(text, strict=False))
    parser.add_argument("--vip", type=ip_address)
    parser.add_argument("--verdict", type=Verdict, action="append")
    parser.add_argument("--rate", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--limit", type=int)
    parser.add_argument("--pcap", type=Path)
    return parser.parse_args(argv)


def _emit(event: dict[str, Any]) -> None:
    """Print `event` as one line of JSON, with its time `at_ns` converted to UTC text."""
    at_ns = event.pop("at_ns", None)
    if at_ns is not None:
        event = {"at": utc_of_s(at_ns / 1e9, "microseconds"), **event}
    sys.stdout.write(json.dumps(event) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # the probes end with the process; there is nothing to clean up
    sys.exit(main(sys.argv[1:]))
