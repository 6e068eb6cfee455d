# SPDX-License-Identifier: Apache-2.0
"""Problems and refusals about the packages and databases that the cluster provides to an application."""

from farmd.base.errors import FarmError, NotFound
from farmd.base.findings.finding import refusal, warning

PACKAGES_LACKING = warning(
    "packages-lacking",
    "{node} lacks {names}, which its modules need: {cause}",
    "Check the package sources of {node}, or install them there yourself. farmd tries again, at least every 15 minutes",
)
PACKAGES_NOT_INSTALLED = refusal(
    "packages-not-installed",
    "{names}",
    "{cause}",
    "Check the names in `packages`, and that node's package sources. Its whole output is in "
    "/run/farmd/tasks/packages/output",
    raises=FarmError,
)
TASK_FAILED = refusal(
    "task-failed", "the task", "{cause}", "See `farmctl status`, and try again when that is mended", raises=FarmError
)
NO_SUCH_TASK = refusal("no-such-task", "task {task}", "there is none", "The tasks are {known}", raises=NotFound)
