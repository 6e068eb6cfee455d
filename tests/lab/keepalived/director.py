# SPDX-License-Identifier: Apache-2.0
"""An LVS director at a lab's switch: keepalived under Debian's kernel in QEMU, because not every kernel has IPVS."""

from __future__ import annotations

import tempfile
import threading
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from farmd.lab import netns
from tests.kernels.run import FOLDER, find_kernel, run_in_guest

_MODULES = (
    "virtio_pci", "9pnet_virtio", "9p", "overlay", "virtio_net", "crc32c_generic", "nf_tables",
    "ip_vs", "ip_vs_rr", "ip_vs_wrr", "ip_vs_sh", "ip_vs_wlc",
)  # fmt: skip
# The guest runs each line that comes by its second serial port.
_GUEST = """
ip link set lo up; ip link set eth0 up; ip address add 10.77.0.99/24 dev eth0
start() {{ keepalived -nl -f {conf} -i director </dev/null & pid=$!; }}
stop() {{ kill $pid; wait $pid; }}
start
while read -r line; do eval "$line"; done </dev/ttyS1
"""


@contextmanager
def director(farm, conf):
    """Yields its keepalived.conf, and a FIFO that takes `start`, `stop` or any other command."""
    kernel = find_kernel()
    switch = farm.lab.plan.switch
    netns.ip_batch(switch, "tuntap add director mode tap\nlink set director master br0 up\n")
    with tempfile.TemporaryDirectory(dir=FOLDER) as folder:
        file = Path(folder, "keepalived.conf")
        file.write_text(conf)
        orders = Path(folder, "serial.in")
        netns.tool(["mkfifo", str(orders), f"{folder}/serial.out"], subject="director")
        devices = ["-serial", f"pipe:{folder}/serial", "-netdev", "tap,id=lab,ifname=director,script=no,downscript=no"]
        devices += ["-device", "virtio-net-pci,netdev=lab,romfile="]
        boot = partial(
            run_in_guest,
            kernel,
            _GUEST.format(conf=file),
            modules=_MODULES,
            devices=devices,
            show=partial(print, end=""),
        )
        guest = threading.Thread(target=netns.in_namespace, args=(switch, boot))
        guest.start()
        try:
            yield file, orders
        finally:
            netns.clear(switch)
            guest.join()
