# SPDX-License-Identifier: Apache-2.0
"""Writes docs/figures.md from `figures.md.j2` and the files in `results/`: `python -m bench.figures`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jinja2 import Environment, StrictUndefined

from bench.report import RESULTS

PAGE = Path(__file__).parents[1] / "docs" / "figures.md"


def page() -> str:
    """The text of the page."""
    results = {path.stem.replace("-", "_"): json.loads(path.read_text()) for path in RESULTS.glob("*.json")}
    environment = Environment(undefined=StrictUndefined, trim_blocks=True, keep_trailing_newline=True)
    environment.filters |= {"n": _number, "percent": _percent, "method": _method}
    return environment.from_string(Path(__file__).with_name("figures.md.j2").read_text()).render(results)


def _number(value: float, digits: int = 0) -> str:
    return f"{value:,.{digits}f}"


def _percent(share: float) -> str:
    return f"{share:.0%}"


def _method(result: Mapping[str, Any]) -> str:
    """The command that gave a result, and the machine on which it ran."""
    host = result["host"]
    kernel = ".".join(host["kernel"].split(".")[:2])
    return f"`{result['command']}` ({host['cpus']} cores of {host['cpu']}, Linux {kernel}, load {host['load'][0]:.0f})"


if __name__ == "__main__":
    PAGE.write_text(page())
