# SPDX-License-Identifier: Apache-2.0
"""`farmctl cluster metrics`: turns the metrics on or off, and prints what Prometheus needs to scrape them."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated

import typer

from farmd.base.findings.catalogue.tools import METRICS_OFF, METRICS_ON_LOOPBACK, METRICS_PORT_TAKEN
from farmd.control.operations import change
from farmd.control.operations.progress import wait_until
from farmd.interfaces.cli.output import print_note
from farmd.interfaces.cli.session import Session, verb
from farmd.model.cluster.nodes import SILENT
from farmd.model.network.rules import at_port

_LISTENS_S = 15.0
_SCRAPE_CONFIG = """\
rule_files: [farm-rules.yml, farm-alerts.yml]
scrape_configs:
  - job_name: {job}
    scrape_interval: 10s
    scrape_timeout: 5s
    static_configs:
      - targets:
"""


class MetricsSwitch(StrEnum):
    """The argument of `farmctl cluster metrics`."""

    ON = "on"
    OFF = "off"


@verb()
def metrics(
    session: Session,
    switch: Annotated[MetricsSwitch | None, typer.Argument(metavar="[on|off]", help="Change it on all nodes")] = None,
    port: Annotated[
        int | None, typer.Option("--port", metavar="PORT", min=1, max=65535, help="Implies `on`  [default: 4805]")
    ] = None,
) -> None:
    """Turn metrics on, and print the configuration for Prometheus.

    `on` sets the table [metrics] in farm.toml and applies it. Each node then serves /metrics on all its addresses,
    without a password or TLS. Without an argument, nothing changes. Only the configuration goes to stdout.
    """
    from farmd.config.edit import Remove, Set, edit, values_of
    from farmd.config.farm.values import METRICS_PORT

    members = session.client().status().data["members"]
    current = session.client().configuration().data
    text = current["farm_toml"]
    values = values_of(text)
    host, _, number = values.get("metrics", {}).get("listen", f"127.0.0.1:{METRICS_PORT}").strip().rpartition(":")
    port_in_use = port or int(number)
    addresses = {member["name"]: ip_address(member["address"]) for member in members}
    live_addresses = {member["name"]: member["address"] for member in members if member["state"] not in SILENT}
    listen = ip_address(host.strip("[]"))
    if switch is MetricsSwitch.OFF:
        text = edit(text, Remove(("metrics",)))
    elif switch or port:
        is_new_port = "metrics" not in values or port_in_use != int(number)
        if is_new_port and (taken := live_addresses.keys() - _unreachable_nodes(live_addresses, port_in_use, 0)):
            raise METRICS_PORT_TAKEN.error(port=port_in_use, nodes=sorted(taken))
        if not listen.is_unspecified:
            listen = ip_address("::" if any(address.version == 6 for address in addresses.values()) else "0.0.0.0")
        text = edit(text, Set(("metrics", "listen"), at_port(listen, port_in_use)))
    elif listen.is_loopback:
        raise (METRICS_ON_LOOPBACK if "metrics" in values else METRICS_OFF).error()
    if is_changed := text != current["farm_toml"]:
        print_note("applying the change to all nodes")
        session.follow(change.commit(session, farm_toml=text, based_on=current["revision"]["number"]))
    if switch is MetricsSwitch.OFF:
        session.done("metrics are off")
        return
    unreachable = _unreachable_nodes(live_addresses, port_in_use, _LISTENS_S if is_changed else 0)
    targets = {name: at_port(address, port_in_use) for name, address in addresses.items()}
    config = scrape_config(values["farm"]["name"], targets)
    print_note(
        f"metrics are on, without a password. Add this to prometheus.yml; the rule files are in {_rule_files_folder()}"
    )
    session.emit("ScrapeConfig", {"targets": targets, "unreachable": unreachable, "prometheus_yml": config}, config)
    for name in unreachable:
        step = "See `farmctl status`, and run `farmctl node firewall --open` on each node"
        print_note(f"farmctl: warning: {name} does not answer at {targets[name]}. {step}")


def scrape_config(farm: str, targets: Mapping[str, str]) -> str:
    """Return a whole prometheus.yml that scrapes the cluster `farm`. `targets` has each node's `address:port` by name.

    Its intervals let an outage page within a minute.
    """
    lines = (f'          - "{target}"  # {name}' for name, target in targets.items())
    return _SCRAPE_CONFIG.format(job=f"farm-{farm}") + "\n".join(lines)


def _rule_files_folder() -> Path:
    """Return the folder of the Prometheus rule files: the package's, or else the one in the source tree."""
    packaged = Path("/usr/share/farmd/monitoring")
    return packaged if packaged.is_dir() else Path(__file__).parents[3] / "status/metrics/files"


def _unreachable_nodes(addresses: Mapping[str, str], port: int, within_s: float) -> list[str]:
    import asyncio

    from farmd.base.net.tcp_probe import refusal

    pending = list(addresses)

    async def all_listen() -> bool:
        """Probe the pending nodes, drop those that accept a connection, and return whether none is left."""
        refusals = await asyncio.gather(*(refusal(addresses[name], port, 1.0) for name in pending))
        pending[:] = [name for name, refused in zip(pending, refusals, strict=True) if refused]
        return not pending

    wait_until(lambda: asyncio.run(all_listen()), within_s)
    return pending
