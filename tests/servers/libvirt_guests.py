# SPDX-License-Identifier: Apache-2.0
"""Servers with libvirt and a bridge, guests that acknowledge synced records, and a client that counts those.

The guests run under emulation: the lab's servers have no KVM.
"""

import ctypes
import shutil
import socket
import struct
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from farmd.lab import netns
from farmd.lab.farm import Farm
from farmd.lab.lab import Lab
from farmd.lab.plan import GATEWAY
from tests.servers.database import PAIR, form_farm, other, state, wait_state
from tests.servers.guest_image import PORT, boot_files

PACKAGES = (
    *("libvirt-daemon-system", "libvirt-clients", "qemu-system-x86", "qemu-utils"),
    *("ovmf", "swtpm", "swtpm-tools", "virtinst"),
)
IMAGES = "/var/lib/libvirt/images"
_BRIDGE_UNIT = """[Unit]
Before=network-online.target farmd.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -ec 'ip link add br0 address {mac} type bridge; ip address flush dev eth0; \\
    ip link set eth0 master br0; ip link set br0 up; ip address add {address} dev br0; \\
    ip route add default via {gateway}'
[Install]
WantedBy=multi-user.target
"""
# A server of the lab may not limit what a guest takes. QEMU has its usual user.
_PREPARE = """
echo 'cgroup_controllers = []
namespaces = []' >>/etc/libvirt/qemu.conf
systemctl restart libvirtd
systemctl enable --now lab-bridge
"""
_UEFI = (
    "<loader readonly='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE_4M.fd</loader>"
    "<nvram template='/usr/share/OVMF/OVMF_VARS_4M.fd'/>"
)
_TPM = "<tpm model='tpm-crb'><backend type='emulator' version='2.0'/></tpm>"
_DOMAIN = """<domain type='qemu'>
  <name>{name}</name>
  <metadata><lab:note xmlns:lab='urn:lab'>kept</lab:note></metadata>
  <memory unit='MiB'>{memory_mib}</memory>
  <os>
    <type arch='x86_64' machine='pc-q35-7.2'>hvm</type>{firmware}
    <kernel>/srv/boot/vmlinuz</kernel><initrd>/srv/boot/initrd</initrd>
    <cmdline>quiet no_timer_check mitigations=off addr={address}</cmdline>
  </os>
  <features><acpi/></features>
  <devices>
    <disk type='file'>
      <driver name='qemu' type='{format}' cache='none'/><source file='{disk}'/><target dev='vda' bus='virtio'/>
    </disk>
    <interface type='bridge'>
      <mac address='{mac}'/><source bridge='br0'/><model type='virtio'/><driver name='qemu'/><rom enabled='no'/>
    </interface>
    <controller type='usb' model='none'/><memballoon model='none'/>{tpm}
  </devices>
</domain>
"""
_ALL_FRAMES, _SO_ATTACH_FILTER, _SO_RCVBUFFORCE = socket.htons(3), 26, 33
_FROM_A_GUEST = ((0x28, 0, 0, 6), (0x15, 0, 1, 0x5254), (0x06, 0, 0, 14), (0x06, 0, 0, 0))
"""`tcpdump -dd 'ether[6:2] = 0x5254'`, with only the header kept."""
_GOLDEN = f"""
[ ! -e {IMAGES}/golden.img ] || exit 0
truncate -s 64M {IMAGES}/golden.img
mkfs.ext4 -q -E lazy_itable_init=0 {IMAGES}/golden.img
"""


@dataclass(frozen=True)
class LabGuest:
    """A guest at the address 10.77.0.`number`. A qcow2 disk has a backing file, which other guests use, too."""

    name: str
    number: int
    memory_mib: int = 256
    format: str = "qcow2"
    has_uefi: bool = True
    has_tpm: bool = False

    @property
    def address(self) -> str:
        return f"10.77.0.{self.number}"

    @property
    def mac(self) -> str:
        return f"52:54:00:00:00:{self.number}"

    @property
    def folder(self) -> str:
        return f"{IMAGES}/farmd-{self.name}"

    def define(self, lab: Lab, node: str) -> None:
        """Make it a plain guest of `node`, which starts at boot."""
        disk = f"{IMAGES}/{self.name}.{self.format}"
        sh(lab, node, _GOLDEN)
        overlay = f"qemu-img create -q -f qcow2 -b golden.img -F raw {disk}"
        sh(lab, node, overlay if self.format == "qcow2" else f"cp {IMAGES}/golden.img {disk}")
        devices = {"firmware": _UEFI * self.has_uefi, "tpm": _TPM * self.has_tpm, "disk": disk}
        text = _DOMAIN.format(address=self.address, mac=self.mac, **devices, **vars(self))
        lab.server(node).path("/srv/guest.xml").write_text(text)
        sh(lab, node, f"virsh define /srv/guest.xml; virsh autostart {self.name}")

    def protect(self, lab: Lab, node: str, options: str = "") -> str:
        """Make it a module on `node`, as a person does, and return what farmctl says."""
        text = sh(lab, node, f"farmctl module add vm {self.name} --with {other(node)} --yes {options}")
        self.wait_on(lab, node)
        return text

    def connect(self, lab: Lab, timeout_s: float = 3.0) -> socket.socket:
        """Return a connection from the lab's client. Raises OSError."""
        connection = netns.in_namespace(lab.plan.host("client1").namespace, socket.socket)
        try:
            connection.settimeout(timeout_s)
            connection.connect((self.address, PORT))
        except OSError:
            connection.close()
            raise
        return connection

    def say(self, lab: Lab, line: str, timeout_s: float = 3.0) -> str:
        """Return the id of the guest's boot once it has carried `line` out; "" if it does not answer."""
        with suppress(OSError), self.connect(lab, timeout_s) as connection:
            return exchange(connection, line)
        return ""

    def wait_answer(self, lab: Lab, *, but: str = "", seconds: float = 300) -> str:
        """Wait until the guest answers, in another boot than `but`, and return its boot's id."""
        Farm(lab).wait(f"{self.name} answers", lambda: self.say(lab, "hello") not in ("", but), seconds=seconds)
        return self.say(lab, "hello", 60)

    def records(self, lab: Lab) -> set[str]:
        """Return the lines on the guest's disk."""
        with self.connect(lab, 60) as connection, connection.makefile() as answer:
            connection.sendall(b"all\n")
            return set(answer.read().split())

    def host(self, lab: Lab) -> str:
        """Wait until the module has a primary and a ready standby, and return the primary."""

        def is_in_order(node: str) -> bool:
            return (state(lab, node, self.name), state(lab, other(node), self.name)) == (
                "PRIM (Ready)",
                "SECOND (Ready)",
            )

        found: list[str] = []
        Farm(lab).wait("it has a standby", lambda: found.extend(filter(is_in_order, PAIR)) or bool(found), seconds=300)
        return found[0]

    def wait_on(self, lab: Lab, node: str) -> None:
        wait_state(lab, node, "PRIM (Ready)", 300, self.name)
        wait_state(lab, other(node), "SECOND (Ready)", 300, self.name)


def exchange(connection: socket.socket, line: str) -> str:
    """Send a guest `line`, and return the id of its boot from the answer. Raises OSError."""
    connection.sendall(f"{line}\n".encode())
    answer = b""
    while not answer.endswith(b"\n"):
        if not (more := connection.recv(200)):
            raise ConnectionResetError
        answer += more
    assert answer.startswith(f"ok {line} ".encode()), answer
    return answer.split()[-1].decode()


def sh(lab: Lab, node: str, script: str) -> str:
    """Run a script that has to succeed, and return all that it writes."""
    done = lab.server(node).run(["sh", "-ec", script], timeout=900)
    assert done.returncode == 0, f"{script}: {done.stdout}{done.stderr}"
    return done.stdout + done.stderr


def form_hosts(lab: Lab, package: Path, *, delivery: str = "") -> None:
    """Give the servers a bridge and the guests' kernel, and make them a cluster without a VIP."""
    for host in lab.plan.members:
        server, link = lab.server(host.name), host.links[0]
        unit = _BRIDGE_UNIT.format(mac=link.mac_text, address=link.addresses[0], gateway=GATEWAY)
        server.path("/etc/systemd/system/lab-bridge.service").write_text(unit)
        shutil.copytree(boot_files(), server.path("/srv/boot"))
        sh(lab, host.name, _PREPARE)
    form_farm(lab, package, delivery=delivery, has_vip=False)


@contextmanager
def watching_the_wire(lab: Lab, guests: Iterable[LabGuest]) -> Iterator[dict[str, list[str]]]:
    """Yield, by guest, the nodes from whose cables the switch gets its frames: one entry for each change of place."""
    by_mac = {bytes.fromhex(guest.mac.replace(":", "")): guest.name for guest in guests}
    by_port = {host.links[0].port: host.name for host in lab.plan.members}
    places: dict[str, list[str]] = {name: [] for name in by_mac.values()}
    wire = netns.in_namespace(lab.plan.switch, lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW, _ALL_FRAMES))
    wire.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 64 << 20)
    # The mirrors' frames must not crowd the guests' out.
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in _FROM_A_GUEST))
    wire.setsockopt(
        socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(_FROM_A_GUEST), ctypes.addressof(program))
    )
    wire.settimeout(0.2)
    is_over = threading.Event()

    def listen() -> None:
        while not is_over.is_set():
            with suppress(TimeoutError):
                frame, (port, _, kind, *_) = wire.recvfrom(14)
                if kind != socket.PACKET_OUTGOING and port in by_port and frame[6:12] in by_mac:
                    nodes = places[by_mac[frame[6:12]]]
                    nodes += [by_port[port]] * (nodes[-1:] != [by_port[port]])

    listener = threading.Thread(target=listen)
    listener.start()
    try:
        yield places
    finally:
        is_over.set()
        listener.join()
        wire.close()


@dataclass
class Acknowledged:
    """The records that a guest has called synced, each with the id of the boot that said so."""

    boots: dict[str, str] = field(default_factory=dict)

    def wait_more(self, lab: Lab, count: int = 5) -> None:
        goal = len(self.boots) + count
        Farm(lab).wait("the guest acknowledges records", lambda: len(self.boots) >= goal, seconds=300)


@contextmanager
def recording(lab: Lab, guest: LabGuest) -> Iterator[Acknowledged]:
    """Send `guest` records all the time. At the end, each one that it has acknowledged must be on its disk."""
    acknowledged, is_over = Acknowledged(), threading.Event()

    def send() -> None:
        while not is_over.wait(0.2):
            with suppress(OSError), guest.connect(lab, 10) as connection:
                while not is_over.wait(0.1):
                    record = str(time.time_ns())
                    acknowledged.boots[record] = exchange(connection, record)

    sender = threading.Thread(target=send)
    sender.start()
    try:
        acknowledged.wait_more(lab)
        yield acknowledged
        acknowledged.wait_more(lab)
    finally:
        is_over.set()
        sender.join()
    assert acknowledged.boots.keys() - guest.records(lab) == set()
