# SPDX-License-Identifier: Apache-2.0
"""`farmctl init` and `module add`, without a network and without systemd."""

import io
import os
import sys
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import MagicMock

from farmd.config.farm import reader
from farmd.control.install import wheel
from farmd.control.joining import founding, frames, network
from farmd.control.operations.module_changes import module_add
from farmd.interfaces.cli.cluster import init
from farmd.interfaces.cli.module import install

VIP = "192.0.2.100"


class Terminal(io.StringIO):
    def isatty(self):
        return True


class Commands:
    """Runs the commands up to the files that they write, and returns the affinities in those."""

    def __init__(self, folder, monkeypatch):
        self._config = folder / "farm.toml"
        self._monkeypatch = monkeypatch
        self._session = MagicMock(json=False, follow=list)
        monkeypatch.setattr(founding, "FOLDER", folder)
        monkeypatch.setattr(founding, "write", lambda _, files, *__: self._write(files))
        monkeypatch.setattr(founding, "gateway", lambda: None)
        monkeypatch.setattr(network, "of_first", lambda *_: network.FirstNetwork(ip_address("192.0.2.11"), None))
        for owner, names in (
            (founding, ["check_new", "check_free"]),
            (frames, ["floods"]),
            (wheel, ["ensure"]),
            (init, ["_check_new_node", "_offer_ports", "_start_node", "_systemctl"]),
            (install, ["offer_for_module"]),
            (module_add, ["put_in_force"]),
        ):
            for name in names:
                monkeypatch.setattr(owner, name, MagicMock())

    def _write(self, files):
        self._config.write_text(f'{files.farm_toml}\n[node]\nname = "{os.uname().nodename}"\n')
        self._config.with_name("farm.key").write_text("00" * 32)

    def init(self, typed=None, ports=("80",), **options):
        self._type(typed)
        init.init(self._session, VIP, list(ports), **options)
        return self._affinities()

    def add(self, typed=None, template="client-ip", mode="farm", **options):
        self._type(typed)
        rules = "".join(f'[[rule]]\nport = {port}\naffinity = "{template}"\n' for port in (80, 443))
        plan = f'mode = "{mode}"\nservices = ["nginx"]\n[[vip]]\naddress = "{VIP}"\n{rules}'
        client = self._session.patient().client()
        client.modules().data = {"modules": []}
        client.plan_module().data = {"text": plan, "notes": []}
        install.add(self._session, Path("nginx"), vip=VIP, config=self._config, **options)
        return self._affinities()

    def _type(self, typed):
        self._monkeypatch.setattr(sys, "stdin", io.StringIO("y\n") if typed is None else Terminal(typed))

    def _affinities(self):
        return {rule.affinity for rule in reader.load(self._config).rules}
