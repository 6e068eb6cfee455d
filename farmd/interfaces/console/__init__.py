# SPDX-License-Identifier: Apache-2.0
"""The console: pages over the API, served by farm-web on every node.

`visit` is a browser's request with this person's rights, `seen` what one poll of the cluster found. `views` makes
of it what a page shows (pure). `pages` lists the pages, `site` answers browsers. All words are in `texts.toml`.

Each change goes through `gate`: farmd makes the plan, the page shows it, and the form sends the same order with the
plan's ident. The console checks nothing itself. `order_pages` has the page for any row of `farmd.model.changes`.

The console has no rights of its own: it passes each command on with the person's session, and takes none from another
site's page. One poll of the cluster serves all browsers for 0.4 s. An open page is rendered again each second, and its
changed parts are sent as server-sent events, so the same code draws page and updates. A tab in the background keeps no
connection, because browsers allow only six to a server.

It claims that a replica has every write only if the primary says so and `ack` is `strict`. Only its own two nodes know
a mirror without a module, so while two nodes are silent it does not call all data safe.
"""
