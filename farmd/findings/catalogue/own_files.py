# SPDX-License-Identifier: Apache-2.0
"""Files that a resync would replace, and that only this node has."""

from farmd.findings.finding import warning

OWN_FILES_IN_THE_WAY = warning(
    "own-files-in-the-way",
    "no resync begins, because node {number} has files of its own in {path}, and cannot set them aside: {cause}",
    "Fix that there. If you have saved them or do not need them, run `farmctl mirror resync {mirror} --give-up` there",
    runbook="resync-stuck",
)
