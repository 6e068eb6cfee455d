# SPDX-License-Identifier: Apache-2.0
"""Refusals about the folder that `farmctl apply DIR` reads, and `farmctl cluster export` writes."""

from farmd.base.errors import BadRequest, NotFound
from farmd.base.findings.finding import refusal

_PAGE = "cluster-folder"

NOT_A_CLUSTER_FOLDER = refusal(
    "not-a-cluster-folder",
    "{folder}",
    "it has neither a farm.toml nor a folder modules",
    "Name a folder such as `farmctl cluster export` writes",
    raises=BadRequest,
    runbook=_PAGE,
)
FOLDER_USAGE = refusal(
    "folder-usage",
    "apply",
    "--prune and --restore need a folder, and a folder is applied without --node",
    "Run `farmctl apply DIR` on the node that has the folder",
    raises=BadRequest,
)
FOLDER_NOT_UNDONE = FOLDER_USAGE.variant(
    text="--confirm undoes one revision, and this folder takes several, to remove {modules}",
    remedy="Apply that part without --confirm first",
)
FOLDER_NAMES_STRANGER = refusal(
    "folder-names-stranger",
    "[[member]] {name}",
    "this cluster has no such node, only {names}",
    "Let it join with `farmctl invite`, or correct the folder's farm.toml",
    runbook=_PAGE,
)
FOLDER_MODULE_TWICE = refusal(
    "folder-module-twice",
    "{folder}",
    "it has a template.toml beside other files",
    "Keep either the module's own files, or only template.toml",
    raises=BadRequest,
    runbook=_PAGE,
)
FOLDER_NAME_TWICE = FOLDER_MODULE_TWICE.variant(text="{other} is a module of the same name", remedy="Keep one of them")
FOLDER_ENTRY_UNREAD = refusal(
    "folder-entry-unread",
    "{path}",
    "it cannot be read: {cause}",
    "Check the folder out completely. To remove a module, delete its entry and add --prune",
    raises=BadRequest,
    runbook=_PAGE,
)
FOLDER_SPLITS_APPLICATION = refusal(
    "folder-splits-application",
    "the application {application}",
    "the folder has only one of its modules {application} and {module}",
    "Delete both from the folder, or export the cluster again",
    runbook=_PAGE,
)
FOLDER_IS_ELSEWHERE = refusal(
    "folder-is-elsewhere",
    "apply",
    "only the node where it was begun has the folder's files",
    "Run `farmctl apply DIR` again, on any node: it does what is left. Or resume on that node",
    raises=NotFound,
    runbook=_PAGE,
)
TEMPLATE_DIFFERS = refusal(
    "template-differs",
    "{file}",
    "module {module} exists with other `{key}`, which a template cannot change",
    "Write what the module has. To change it, use `farmctl module change`, or a module.toml in the folder",
    runbook=_PAGE,
)
FIRST_PRIMARY_LOSES_DATA = refusal(
    "first-primary-loses-data",
    "module {module}",
    "it would begin with the files of {first}, but {cause}",
    "Name the node with the right data first in `nodes`. Or add this module by hand, with `farmctl module add`",
    runbook=_PAGE,
)
FIRST_DIRECTORY_MISSING = refusal(
    "first-directory-missing",
    "{path}",
    "{me}, the first of the module's `nodes`, has no such directory",
    "Install the application there, or correct `directories`",
    runbook=_PAGE,
)
EXPORT_OVERWRITES = refusal(
    "export-overwrites",
    "{folder}",
    "it has a farm.toml or modules already",
    "Commit them, and add --force to replace them. Or name another folder",
)
EXPORT_INTO_CONFIGURATION = EXPORT_OVERWRITES.variant(
    text="it is this node's own configuration", remedy="Name another folder"
)
