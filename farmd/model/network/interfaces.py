# SPDX-License-Identifier: Apache-2.0
"""The facts about a network interface that decide how the filter is attached to it."""

from __future__ import annotations

from dataclasses import dataclass

ONE_BUFFER_MTU = 3498
"""The largest MTU whose frames fit one page beside XDP's room; above it a driver needs multi-buffer XDP."""
TRUSTED_DRIVERS = frozenset(("bnxt_en", "i40e", "ice", "igb", "igc", "ixgbe", "ixgbevf", "mlx4_en", "mlx5_core", "sfc"))
"""By their source in Linux 6.1, these keep their XDP program when they make their queues anew."""


@dataclass(frozen=True, slots=True)
class InterfaceFacts:
    """One network interface of this namespace, as netlink reports it.

    `kind` is netlink's link kind ("veth", "bond", "vlan", ...), "" for a physical interface; `driver` the kernel
    driver's name, "" if there is none or it is unknown; `mac` has 6 bytes; `mtu` is in bytes, without the Ethernet
    header. `has_lro`: the card joins the segments that it receives, in a way that cannot always be undone.
    """

    name: str
    ifindex: int
    mac: bytes
    kind: str
    driver: str
    mtu: int
    has_lro: bool = False

    @property
    def has_jumbo_frames(self) -> bool:
        """Whether a frame may need more than one buffer."""
        return self.mtu > ONE_BUFFER_MTU

    @property
    def native_flaw(self) -> str:
        """The reason why the filter would not work as native XDP in this driver, though it loads; "" if it would."""
        if self.driver == "hv_netvsc":
            return "hv_netvsc hands native XDP on to its virtual function, of which the filter knows nothing"
        if self.driver == "mlx5_core" and self.has_jumbo_frames:
            return f"above an MTU of {ONE_BUFFER_MTU}, mlx5_core hides the headers from native XDP"
        if self.driver == "vmxnet3":
            return "vmxnet3 stops running native XDP when the interface goes down or gets a new MTU"
        return ""

    @property
    def against_native(self) -> str:
        """The reason why the mode `auto` does not try native XDP on this interface; "" if it does."""
        if self.driver == "virtio_net":
            return "virtio_net switches its receive offloads off for native XDP"
        if self.native_flaw or self.driver in TRUSTED_DRIVERS:
            return self.native_flaw
        return f"native XDP is not known to be reliable with {self.kind or self.driver or 'this driver'}"
