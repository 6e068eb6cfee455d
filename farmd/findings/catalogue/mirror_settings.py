# SPDX-License-Identifier: Apache-2.0
"""Why the settings of a mirror are refused."""

from farmd.findings.finding import refusal

DIRECTORIES_OVERLAP = refusal(
    "directories-overlap",
    "{path}",
    "it {how} {theirs} of mirror {other}: both would write there",
    "A directory is in one mirror; choose another",
)
MIRROR_EXISTS = refusal(
    "mirror-exists",
    "mirror {mirror}",
    "{path} exists",
    "If the other server was set up anew, `create` it there with `--id` and that file's value of `mirror`. For a "
    "second mirror, choose another name",
)
DIRECTORIES_ARE_FIXED = refusal(
    "mirror-setting-fixed",
    "module {module}",
    "directories, exclude and mirror_port cannot change once it is added",
    "If you have edited its module.toml, undo that edit first. Then run `farmctl module remove {module}`, and "
    "add it again with the new settings: its files stay",
)
IMAGE_IS_FIXED = DIRECTORIES_ARE_FIXED.variant(text="its image cannot be added, removed or resized afterwards")
NODE_ORDER_IS_FIXED = DIRECTORIES_ARE_FIXED.variant(
    text="{new} are in another order, but the order says which copy is whose",
    remedy="Write them in the old order: {old:,}",
)
NODES_ARE_FIXED = DIRECTORIES_ARE_FIXED.variant(
    text="its nodes cannot change once it is added: a new node would lose what it has in these directories",
    remedy="If you have edited its module.toml, undo that edit first. Then run `farmctl module remove {module}`, and "
    "add it again with the new settings: its files stay. For a server that is lost there is `farmctl replace`",
)
MIRROR_PORT_HELD = refusal(
    "mirror-port-held", "{address}", "{holder} holds this TCP port", "End that process, or give the mirror another port"
)
