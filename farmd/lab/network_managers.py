# SPDX-License-Identifier: Apache-2.0
"""The packages, units and files with which each network manager configures a lab's server. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from farmd.lab.plan import GATEWAY, Cable, Host, NetworkManager

UDEV_UNITS = (
    *("systemd-udevd.service", "systemd-udevd-control.socket", "systemd-udevd-kernel.socket"),
    "systemd-udev-trigger.service",
)
NETWORKD_UNITS = ("systemd-networkd.service", "systemd-networkd.socket", "systemd-networkd-wait-online.service")

_RULES_DIR = "/usr/lib/udev/rules.d"
_NETWORK_RULES = ("75-net-description", "80-net-setup-link", "80-ifupdown", "85-nm-unmanaged", "99-systemd")
# A server sees all devices of this machine in /sys, but only the network cards are its own.
_UDEV_FILES = {
    "etc/systemd/system/systemd-udevd.service.d/lab.conf": (
        f"[Service]\nPrivateDevices=yes\nTemporaryFileSystem={_RULES_DIR}\n"
        + "".join(f"BindReadOnlyPaths=-{_RULES_DIR}/{name}.rules\n" for name in _NETWORK_RULES)
    ),
    "etc/systemd/system/systemd-udev-trigger.service.d/lab.conf": (
        "[Service]\nExecStart=\nExecStart=udevadm trigger --action=add --subsystem-match=net\n"
    ),
}


@dataclass(frozen=True, slots=True)
class ServerSetup:
    """What a server needs beside the usual: Debian's packages, units to enable, files by their path."""

    packages: tuple[str, ...] = ()
    units: tuple[str, ...] = ()
    files: dict[str, str] = field(default_factory=dict)


def setup(manager: NetworkManager | None, host: Host) -> ServerSetup:
    """Return the packages, units and files with which `manager` sets up the network of `host`; none for None."""
    match manager:
        case None:
            return ServerSetup()
        case NetworkManager.NETWORKD:
            return ServerSetup((), UDEV_UNITS + NETWORKD_UNITS, _UDEV_FILES | networkd_files(host))
        case NetworkManager.NETWORK_MANAGER:
            folder = "etc/NetworkManager/system-connections"
            files = {f"{folder}/{link.device}.nmconnection": _keyfile(link) for link in host.links}
            return ServerSetup(("network-manager",), UDEV_UNITS, _UDEV_FILES | files)
        case NetworkManager.IFUPDOWN:
            files = {f"etc/network/interfaces.d/{link.device}": _stanzas(link) for link in host.links}
            return ServerSetup(("ifupdown", "isc-dhcp-client"), UDEV_UNITS, _UDEV_FILES | files)


def networkd_files(host: Host) -> dict[str, str]:
    """Return the systemd-networkd files of `host`, by path. They match by MAC, so one disk may have those of several
    hosts.
    """
    return {
        f"etc/systemd/network/50-{host.name}-{link.device}.network": (
            f"[Match]\nMACAddress={link.mac_text}\n\n[Network]\nIPv6AcceptRA=no\n"
            + "".join(f"Address={address}\n" for address in link.addresses)
            + (f"Gateway={GATEWAY}\n" if GATEWAY in link.addresses[0].network else "")
        )
        for link in host.links
    }


def _keyfile(link: Cable) -> str:
    sections = {4: "method=disabled", 6: "method=link-local"}
    for address in link.addresses:
        gateway = f",{GATEWAY}" if GATEWAY in address.network else ""
        sections[address.version] = f"method=manual\naddress1={address}{gateway}"
    head = f"[connection]\nid={link.device}\ntype=ethernet\ninterface-name={link.device}\n"
    return head + "".join(f"\n[ipv{version}]\n{text}\n" for version, text in sections.items())


def _stanzas(link: Cable) -> str:
    text = f"auto {link.device}\n"
    for address in link.addresses:
        text += f"iface {link.device} {'inet' if address.version == 4 else 'inet6'} static\n    address {address}\n"
        if GATEWAY in address.network:
            text += f"    gateway {GATEWAY}\n"
    return text
