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
MIRROR_PORT_HELD = refusal(
    "mirror-port-held", "{address}", "{holder} holds this TCP port", "End that process, or give the mirror another port"
)
