# SPDX-License-Identifier: Apache-2.0
"""Draws farmd beside its peers: what a packet costs (results/peers.svg), what new clients notice (results/notice.svg).

    python -m bench.picture

On a page of its own, light or dark as the reader's system prefers: it is readable wherever it is shown.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from html import escape
from typing import Any

from bench.report import RESULTS

WIDTH, MARGIN, LABEL, VALUE = 760, 16, 136, 96
ROW, BAR, GROUP_GAP, HEAD, FOOT = 24, 16, 34, 76, 40
PAPER = WIDTH - 2 * MARGIN - LABEL - VALUE
"""The longest bar."""
OURS = "farmd"
TITLE = "What a decision costs a node, in nanoseconds a packet"
FATES = (
    ("fine", "up to 20 ms"),
    ("short", "0.1 s"),
    ("half", "0.3 s"),
    ("long", "1 s"),
    ("second", "longer"),
    ("refused", "refused or lost"),
)
"""Colours of clients, and how long they waited to be connected (the bounds of `bench.failover.notice`)."""
BASES = "Refused: above XDP_DROP. Let through: above a node that decides nothing. Shorter is better."
STYLE = """
  .page { fill: #ffffff; stroke: #d1d9e0; }
  text { font: 13px system-ui, sans-serif; fill: #1f2328; }
  .title { font-size: 16px; font-weight: 600; }
  .group { font-weight: 600; }
  .note { font-size: 12px; fill: #59636e; }
  .ours { fill: #0969da; }
  .peer { fill: #8c959f; }
  .fine { fill: #7fc8a9; }
  .short { fill: #c6dd8c; }
  .half { fill: #f2cc60; }
  .long { fill: #f0883e; }
  .second { fill: #c4532d; }
  .refused { fill: #7d1f2b; }
  @media (prefers-color-scheme: dark) {
    .page { fill: #0d1117; stroke: #3d444d; }
    text { fill: #e6edf3; }
    .note { fill: #9198a1; }
    .ours { fill: #4493f8; }
    .peer { fill: #6e7681; }
  }
"""


def draw_peers(result: Mapping[str, Any]) -> str:
    """The picture of what `bench.packets.peers` wrote."""
    packets: Mapping[str, Mapping[str, Mapping[str, float]]] = result["packets"]
    longest = max(node["cost_ns"] for nodes in packets.values() for node in nodes.values())
    lines = [_text(MARGIN, 28, TITLE, "title"), _text(MARGIN, 50, BASES, "note")]
    y = HEAD
    for load, nodes in packets.items():
        lines.append(_text(MARGIN, y + BAR, load, "group"))
        y += ROW
        for name, figures in nodes.items():
            lines += _bar(y, name, figures, longest)
            y += ROW
        y += GROUP_GAP - ROW
    lines.append(_text(MARGIN, y + 10, _where(result), "note"))
    return _page(lines, y + FOOT)


def draw_notice(result: Mapping[str, Any]) -> str:
    """The picture for `bench.failover.notice`: for each fault and system a bar of all clients, by their wait."""
    systems: Mapping[str, Mapping[str, Mapping[str, Any]]] = result["systems"]
    title = f"What the new clients of the next {result['watch_s']} seconds live through"
    lines = [_text(MARGIN, 28, title, "title")]
    x = float(MARGIN)
    for kind, words in FATES:
        lines.append(f'<rect class="{kind}" x="{x:.0f}" y="41" width="12" height="12" rx="2"/>')
        lines.append(_text(x + 17, 52, words, "note"))
        x += 30 + 6.4 * len(words)
    y = HEAD
    for fault in next(iter(systems.values())):
        lines.append(_text(MARGIN, y + BAR, fault[0].upper() + fault[1:], "group"))
        y += ROW
        for name, faults in systems.items():
            lines += _clients(y, name, faults[fault])
            y += ROW
        y += GROUP_GAP - ROW
    how = f"Adverts every 0.1 and 1 s. A client every 5 ms, {result['rounds']} rounds. {result['command']}"
    lines.append(_text(MARGIN, y + 10, how, "note"))
    return _page(lines, y + FOOT)


def _clients(y: int, name: str, found: Mapping[str, Any]) -> list[str]:
    """One bar: shares of all clients in the order of FATES, and the longest wait in words."""
    at_once, *later = found["waits"]
    left = float(MARGIN + LABEL)
    lines = [_text(MARGIN, y + BAR - 3, name)]
    for (kind, _), count in zip(FATES, (at_once, *later, found["refused"] + found["lost"]), strict=True):
        width = count / found["clients"] * PAPER
        if count:
            lines.append(f'<rect class="{kind}" x="{left:.1f}" y="{y}" width="{max(1.0, width):.1f}" height="{BAR}"/>')
        left += width
    words = f"{found['max_ms']:.0f} ms" if found["max_ms"] else "at once"
    if found["refused"]:
        words = f"{found['refused']} refused"
    elif found["lost"]:
        words += f", {found['lost']} lost"
    return [*lines, _text(MARGIN + LABEL + PAPER + 8, y + BAR - 3, words)]


def _page(lines: Sequence[str], height: int) -> str:
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}"'
    page = f'<path class="page" d="M.5 .5h{WIDTH - 1}v{height - 1}h-{WIDTH - 1}z"/>'
    return "\n".join([f'{head} role="img">', f"<style>{STYLE}</style>", page, *lines, "</svg>", ""])


def _bar(y: int, name: str, figures: Mapping[str, float], longest: float) -> list[str]:
    length = max(1.0, figures["cost_ns"] / longest * PAPER)
    kind = "ours" if name == OURS else "peer"
    times = "" if name == OURS else f"  ({figures['times_farmd']:.0f}x)"
    left = MARGIN + LABEL
    return [
        _text(MARGIN, y + BAR - 3, name),
        f'<rect class="{kind}" x="{left}" y="{y}" width="{length:.1f}" height="{BAR}" rx="2"/>',
        _text(left + length + 8, y + BAR - 3, f"{figures['cost_ns']:.0f} ns{times}"),
    ]


def _where(result: Mapping[str, Any]) -> str:
    host = result["host"]
    return f"One core of {host['cpu']}, Linux {host['kernel'].split('-')[0]}, XDP frames over veth. {result['command']}"


def _text(x: float, y: float, words: str, kind: str = "") -> str:
    named = f' class="{kind}"' if kind else ""
    return f'<text{named} x="{x:.0f}" y="{y:.0f}">{escape(words)}</text>'


PICTURES = {"peers": draw_peers, "notice": draw_notice}


def main() -> int:
    """Draw what there are figures for, and say where."""
    for name, draw in PICTURES.items():
        source, target = RESULTS / f"{name}.json", RESULTS / f"{name}.svg"
        if not source.exists():
            print(f"there are no figures yet: run `python -m bench.{name}` first", file=sys.stderr)
            return 1
        target.write_text(draw(json.loads(source.read_text())))
        print(f"drawn: {target.relative_to(target.parents[2])}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
