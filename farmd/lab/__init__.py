# SPDX-License-Identifier: Apache-2.0
"""A whole farm on one machine: network namespaces on a bridge, real farmd, real nginx, faults as verbs.

`plan`, `render` and `router` are pure: names, addresses and file texts. `netns` and `lab` do it. `observer` watches the
wire, `probe`, `connections` and `load` put traffic on it, `demo` is `farmctl lab demo`. The demo, the tests and the
benches all stand on `farmd.lab.lab.Lab`.

`pool` is a web application, and `pool_site` puts it into a lab. `visits` plans its visitors, and `crowd` carries a
plan out.

`Lab.down` removes a lab in any state, also after its builder has died. The lab keeps no list of processes, which a
crash would make wrong: whatever runs in its namespaces belongs to it.
"""
