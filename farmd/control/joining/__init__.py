# SPDX-License-Identifier: Apache-2.0
"""How a server comes into a cluster: `farmctl init` on the first one, `farmctl join ADDRESS TOKEN` on each other.

`token` and `farm_text` are pure. `certificates` makes the cluster's authority. `founding` writes a server's files.
`network` tells a routed server from one that has neighbours. `echo` asks whether two servers hear each other, `caller`
speaks to another one's farm-web (`farmd.interfaces.web`), where farmd decides (`daemon.membership.join`).

The new server sends the token's secret only after the authority's certificate has matched the token's fingerprint. It
becomes a member only if all running members reach it and the network brings it clients' frames. It writes farm.toml
last, so an interrupted join leaves it in no cluster, and a new token brings it in under its old number.

A password for the cluster would let whoever hears it join for ever, and discovery by broadcast would let
unauthenticated clients find it.
"""
