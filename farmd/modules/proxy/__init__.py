# SPDX-License-Identifier: Apache-2.0
"""HAProxy on every node, before an application that runs on all of them.

Start in `template`, which has what HAProxy does by itself. `farmd.daemon.network.proxying.proxies` is the controller.
`web_server` sets up the nginx or Apache behind it.
"""
