# SPDX-License-Identifier: Apache-2.0
"""Writes the figures in docs/ and in the README from the files in `results/`: `python -m bench.figures`."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jinja2 import Environment, FileSystemLoader, StrictUndefined

from bench.report import RESULTS
from bench.suite import SUITE

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs/figures.md"
TEMPLATES = {PAGE: "figures.md.j2", ROOT / "docs/reference/measurements.md": "measurements.md.j2"}
README = ROOT / "README.md"
_HEADLINES = re.compile(r"^## Figures\n.*?(?=^## )", re.DOTALL | re.MULTILINE)


def read_results() -> dict[str, Any]:
    """Return all stored results by their names."""
    return {path.stem: json.loads(path.read_text()) for path in RESULTS.glob("*.json")}


def pages(results: Mapping[str, Any]) -> dict[Path, str]:
    """Return the text that each page should have."""
    suite = {bench.name: results[bench.name] for bench in SUITE}
    machines = {_conditions(result) for result in suite.values()}
    values = {name.replace("-", "_"): result for name, result in results.items()}
    values |= {"suite": suite, "common_machine": machines.pop() if len(machines) == 1 else ""}
    loader = FileSystemLoader(Path(__file__).parent)
    environment = Environment(loader=loader, undefined=StrictUndefined, trim_blocks=True, keep_trailing_newline=True)
    environment.filters |= {"n": _number, "percent": _percent, "machine": _machine, "conditions": _conditions}
    before, after = _HEADLINES.split(README.read_text())
    return {
        **{page: environment.get_template(name).render(values) for page, name in TEMPLATES.items()},
        README: f"{before}{environment.get_template('headlines.md.j2').render(values)}\n{after}",
    }


def write() -> None:
    """Bring the pages up to date."""
    for path, text in pages(read_results()).items():
        path.write_text(text)


def _number(value: float, digits: int = 0) -> str:
    return f"{value:,.{digits}f}"


def _percent(share: float) -> str:
    return f"{share:.0%}"


def _machine(result: Mapping[str, Any]) -> str:
    host = result["host"]
    kernel = ".".join(host["kernel"].split(".")[:2])
    return f"{host['cpus']} cores of {host['cpu']}, Linux {kernel}"


def _conditions(result: Mapping[str, Any]) -> str:
    """The machine, and how busy it was. Only `bench.measure` knows that it was idle."""
    load = "otherwise idle" if result.get("began_idle") else f"load average {result['host']['load'][0]:.0f}"
    return f"{_machine(result)}, {load}"


if __name__ == "__main__":
    write()
