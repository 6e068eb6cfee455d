# SPDX-License-Identifier: Apache-2.0
"""The shipped operations with one safeguard removed at a time. A simulator that does not notice proves nothing."""

from dataclasses import dataclass, replace

from farmd.control.operations import book
from farmd.control.operations.apply import apply_folder
from farmd.control.operations.deploying import orphan
from farmd.control.operations.rolling import Roll
from farmd.daemon.membership.drain_owners import DrainOwners
from farmd.daemon.modules.rolling import RollingNode
from farmd.daemon.planned_work.operations import Operations
from farmd.daemon.runtime.controller import StepResult
from tests.sim.operations.history import FAULTS
from tests.sim.operations.server import returning


@dataclass(frozen=True)
class Mutant:
    """`patches` break `promise`, in a history that begins with `operation` and has some of `faults`."""

    patches: list
    promise: str
    operation: str
    faults: tuple = FAULTS


def _no_steps(*_, **__):
    yield from ()
    return 1


def _only_running(record, others):
    return [other for other in others if other.is_running and other.ident != record.ident]


def _lease_ends_first(cluster, ident, paths, _, go_back=orphan.go_back_alone):
    go_back(cluster, ident, paths, None)


MUTANTS = {
    "no-lock": Mutant(
        [(Operations, "_has_place", lambda *_: False)], "two operations at once", "upgrade", ("begin_another",)
    ),
    "the-line-has-no-order": Mutant(
        [(book, "ahead_of", _only_running)], "the line is jumped", "patch", ("begin_another",)
    ),
    "settings-change-beside-an-operation": Mutant(
        [(Operations, "refuse_change", returning(None))], "two operations at once", "deploy", ("change_settings",)
    ),
    "drains-have-no-owner": Mutant(
        [(DrainOwners, "is_owned_by", returning(True))], "a foreign drain has ended", "patch", ("drain",)
    ),
    "a-lease-never-lapses": Mutant(
        [(RollingNode, "step", returning(StepResult()))], "runs for ever", "restart", ("kill_process",)
    ),
    "a-vanished-process-is-not-noticed": Mutant(
        [(Operations, "_after_cut_off", returning(None))], "runs for ever", "roll", ("reboot_leader",)
    ),
    "no-check-before-the-clients-return": Mutant([(Roll, "check", _no_steps)], "an unchecked release", "deploy"),
    "an-orphan-ends-its-lease-first": Mutant(
        [(orphan, "go_back_alone", _lease_ends_first)], "an unchecked release", "deploy", ("kill_process",)
    ),
    "no-drain-before-a-restart": Mutant([(Roll, "take_out", _no_steps)], "has clients", "restart"),
    "a-folder-is-not-checked-first": Mutant(
        [(apply_folder, "_check_files", lambda *_: [])], "a removal before a refusal", "apply"
    ),
    "an-abort-leaves-a-module-stopped": Mutant(
        [(apply_folder, "KIND", replace(apply_folder.KIND, undo=None))], "does not serve", "apply", ("abort",)
    ),
}
