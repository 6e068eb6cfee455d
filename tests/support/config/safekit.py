# SPDX-License-Identifier: Apache-2.0
"""Helpers that `tests/unit/config/test_safekit.py` shares with other tests."""

from __future__ import annotations

import zipfile
from pathlib import Path

from farmd.config.module.values import ModuleConfig
from farmd.config.safekit.reader import parse_userconfig

SHOP = """<!DOCTYPE safe>
<safe>
  <macro name="VIP" value=""/>
  <macro name="PORT" value="80"/>
  <macro name="SERVICES" value="nginx"/>
  <service mode="farm" boot="on" maxloop="5" loop_interval="12">
    <farm><lan name="default"/></farm>
    <vip>
      <interface_list><interface check="on" arpreroute="on">
        <virtual_interface type="vmac_directed"><virtual_addr addr="%VIP%" where="alias"/></virtual_interface>
      </interface></interface_list>
      <loadbalancing_list><group name="SHOP">
        <cluster><host name="node1" power="3"/><host name="node2" power="1"/></cluster>
        <rule port="%PORT%" proto="tcp" filter="on_addr"/>
        <rule port="53" proto="udp" filter="on_ipid"/>
        <rule proto="arp" filter="on_addr"/>
      </group></loadbalancing_list>
    </vip>
    <user nicestoptimeout="60"><var name="SERVICES" value="%SERVICES%"/></user>
    <errd polltimer="10"><proc name="nginx" service="yes" atleast="1" action="restart" class="both"/>
      <proc name="master" class="prim"/></errd>
    <check>
      <tcp ident="web" when="both"><to addr="%VIP%" port="%PORT%" interval="10" timeout="5"/></tcp>
      <ping ident="gw"><to addr="192.0.2.254"/></ping>
      <custom ident="queue" when="both" exec="watch_queue" arg="100" action="stopstart"/>
    </check>
    <failover><![CDATA[
      both_gone: if (tcp.web == down && ping.gw == down) then stop();
    ]]></failover>
  </service>
</safe>
"""


def read(text: str, **macros: str) -> ModuleConfig:
    return parse_userconfig(text, Path("userconfig.xml"), Path("/modules/shop"), macros).config


def package(path: Path, files: dict[str, str], **extra: zipfile.ZipInfo) -> Path:
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, text in files.items():
            archive.writestr(extra.get(name, name), text)
    return path
