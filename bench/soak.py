# SPDX-License-Identifier: Apache-2.0
"""Whether the healthy reference site is left alone: `python -m bench.soak [--minutes 30]`, after `make deb`.

All its visitors come, Chromium among them, and each node is rebooted once. Exits 0 if no node changed its share by
itself, and each served visitors again after its reboot.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter

from farmd.lab.crowd import PlannedCrowd
from farmd.model.cluster.nodes import Power
from tests.support.reference_site import failed, reference_site, share_changes
from tests.support.website import ReferenceSite


def main() -> int:
    """Run the bench."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=30, help="how long the visitors come (default: 30)")
    minutes = parser.parse_args().minutes
    if not 0 < minutes < float("inf"):
        parser.error("--minutes must be a number above 0")
    with reference_site() as site, share_changes(site) as changes, site.crowd() as crowd, site.chromium() as tab:
        began_s = time.monotonic()
        part_s = minutes * 60 / (len(site.nodes) + 1)
        for number, node in enumerate(site.nodes, 1):
            _sleep_until(began_s + number * part_s)
            rebooted_s = time.monotonic()
            _reboot(site, crowd, node)
            print(
                f"{rebooted_s - began_s:5.0f} s: {node} reboots, and serves {time.monotonic() - rebooted_s:.0f} s later"
            )
        _sleep_until(began_s + minutes * 60)
        seen = {"the crowd": crowd.views(), "Chromium": tab.views()}
    for who, views in seen.items():
        print(f"{who}: {len(failed(views))} of {len(views)} requests failed")
        causes = Counter(f"{view.kind} {view.status or view.text}" for view in failed(views))
        for cause, count in causes.most_common():
            print(f"    {count} {cause}")
    print(f"changes of a share in {minutes:g} minutes: {len(changes)}", *changes, sep="\n")
    return 1 if changes else 0


def _reboot(site: ReferenceSite, crowd: PlannedCrowd, node: str) -> None:
    """Reboot a node, and wait until it serves visitors again."""
    site.lab.power(node, Power.REBOOT)
    site.wait_healthy()
    site.farm.wait(
        f"{node} serves visitors",
        lambda: any(view.is_served and view.node == node for view in crowd.next_views(100)),
        seconds=120,
    )


def _sleep_until(moment_s: float) -> None:
    time.sleep(max(0, moment_s - time.monotonic()))


if __name__ == "__main__":
    sys.exit(main())
