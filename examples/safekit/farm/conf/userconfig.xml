<!DOCTYPE safe>
<!-- SPDX-License-Identifier: Apache-2.0 -->
<safe>
  <macro name="VIRTUAL_IP" value=""/>
  <macro name="PORT" value="80"/>
  <macro name="SERVICES" value="nginx"/>
  <service mode="farm" boot="on" maxloop="3" loop_interval="24h">
    <farm>
      <lan name="default"/>
    </farm>
    <vip>
      <interface_list>
        <interface check="on">
          <virtual_interface type="vmac_directed">
            <virtual_addr addr="%VIRTUAL_IP%" where="alias"/>
          </virtual_interface>
        </interface>
      </interface_list>
      <loadbalancing_list>
        <group name="web">
          <rule port="%PORT%" proto="tcp" filter="on_addr"/>
        </group>
      </loadbalancing_list>
    </vip>
    <user>
      <var name="SERVICES" value="%SERVICES%"/>
    </user>
    <check>
      <tcp ident="port" when="both" action="restart">
        <to addr="%VIRTUAL_IP%" port="%PORT%" interval="5" timeout="2"/>
      </tcp>
    </check>
  </service>
</safe>
