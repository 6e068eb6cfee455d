# SPDX-License-Identifier: Apache-2.0
"""The nftables rules that keep probes (`farmd.host.frames.client_probe`) from disturbing this host.

- A UDP service that farmd cannot talk to must not see the probe. So the last chain, behind every firewall, notes the
  probe's port and drops it.
- The answers to this host's probes come from a VIP, which it has itself. With `log_martians` the kernel would log each.

A host that needs neither gets no table.
"""

from __future__ import annotations

import json
from collections.abc import Collection

from farmd.base.findings.catalogue.system import NFT_FAILED, NFT_TIMED_OUT
from farmd.base.net import sysctl
from farmd.base.programs import CommandEnd
from farmd.host import command
from farmd.host.frames.client_probe import DNS_PORT, PAYLOAD, SEQUENCE
from farmd.model.network.rules import ports_text

TABLE = "inet farmd-probes"
_LAST = 2_000_000_000
_WITHIN_S = 5.0


class ProbeRules:
    """Maintains the nftables table for probes. Every method raises KernelError if nftables fails."""

    def __init__(self, ports: range, interfaces: Collection[str], *, has_udp: bool) -> None:
        """Set up the rules for probes that come from the client `ports` on `interfaces`.

        `has_udp` says that some probes go to UDP services that do not answer them.
        """
        self._ports, self._interfaces, self._has_udp = ports_text(ports), interfaces, has_udp
        self._loaded = ""

    async def prepare(self) -> None:
        """Prepare a round of probes: clear the recorded arrivals, and load the nftables table if it is missing or
        outdated.

        Does nothing if this host needs no table, that is, without UDP probes and with `log_martians` off.
        """
        logs = any(sysctl.read(f"ipv4/conf/{name}/log_martians") for name in ("all", *self._interfaces))
        chains = self._sink() * self._has_udp + self._quiet() * logs
        if chains and (chains != self._loaded or (await _nft(f"flush set {TABLE} arrived")).status):
            table = f"table {TABLE} {{ set arrived {{ type inet_service; flags dynamic; size 256; }}\n{chains}}}"
            await _nft_checked(f"add table {TABLE}\ndelete table {TABLE}\n{table}")
            self._loaded = chains

    async def arrived(self) -> set[int]:
        """Return the client ports of the UDP probes that have passed the firewall since `prepare`."""
        listing = json.loads(await _nft_checked(f"list set {TABLE} arrived"))["nftables"]
        return {port for item in listing for port in item.get("set", {}).get("elem", ())}

    def _sink(self) -> str:
        """Return the nftables chains that record a UDP probe's port behind every firewall, and then drop the probe."""
        probe = f"udp sport {self._ports} udp length {8 + len(PAYLOAD)} @th,64,{8 * len(PAYLOAD)} 0x{PAYLOAD.hex()}"
        rule = f"{probe} add @arrived {{ udp sport }} drop"
        return "".join(
            f"chain probes-{hook} {{ type filter hook {hook} priority {_LAST}; {rule}; }}\n"
            for hook in ("input", "forward")
        )

    def _quiet(self) -> str:
        """Return the nftables chain that drops the answers to this host's probes before the kernel logs them as
        martians.
        """
        tcp = f"tcp dport {self._ports} tcp ackseq {SEQUENCE + 1} drop"
        dns = f"udp sport {DNS_PORT} udp dport {self._ports} @th,64,16 {SEQUENCE >> 16} drop"
        return f"chain answers {{ type filter hook prerouting priority -400; {tcp}; {dns}; }}\n"


async def _nft(text: str) -> CommandEnd:
    """Run the nft command `text` with JSON output, and return how it ended. Raises KernelError on a timeout."""
    try:
        return await command.run(["nft", "--json", text], "Install nftables", _WITHIN_S)
    except TimeoutError as error:
        raise NFT_TIMED_OUT.error(program="nft", within_s=_WITHIN_S) from error


async def _nft_checked(text: str) -> str:
    """Run the nft command `text`, and return its JSON output. Raises KernelError if it fails."""
    end = await _nft(text)
    if end.status:
        raise NFT_FAILED.error(program="nft", table=TABLE, cause=end.failure)
    return end.output
