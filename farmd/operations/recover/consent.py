# SPDX-License-Identifier: Apache-2.0
"""What a person must say before a plan is carried out. `--yes` neither accepts a loss nor says that a node is off."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field

from farmd.base.phrases import listed
from farmd.findings.catalogue.consent import CONSENT_NEEDED
from farmd.findings.catalogue.recovery import LOSS_NOT_ACCEPTED, OFF_NOT_CONFIRMED
from farmd.operations.recover.plan import DataLoss, RecoveryAction, RecoveryPlan

_LAST_QUESTION = "Carry the plan out?"


@dataclass(slots=True)
class RecoveryConsent:
    """The options of the command line, and the answers given so far."""

    off: set[str] = field(default_factory=set)
    accept_loss: Collection[str] = ()
    """The modules that may lose data."""
    yes: bool = False
    agree: Callable[[str], None] | None = None
    """Asks a question, and returns only after a yes. None: nobody can be asked."""
    choose: Callable[[str, Sequence[str]], str] | None = None
    """Asks for one of some answers."""
    _agreed: set[DataLoss | RecoveryAction] = field(default_factory=set)

    def covers(self, plan: RecoveryPlan) -> bool:
        """Return whether the operator has already agreed to all actions, losses and switched-off nodes of `plan`."""
        return self._agreed >= {*plan.actions, *plan.losses} and self.off >= set(plan.must_be_off)

    def obtain(self, plan: RecoveryPlan) -> None:
        """Ask the operator for the consent that `plan` still lacks, and remember it.

        If nobody can be asked, the options `--off`, `--accept-loss` and `--yes` must cover the plan. Raises FarmError
        if they do not, or if the operator declines.
        """
        nodes = [node for node in plan.must_be_off if node not in self.off]
        modules = [
            loss.module for loss in plan.losses if loss not in self._agreed and loss.module not in self.accept_loss
        ]
        options = " ".join([*(f"--off {node}" for node in nodes), *(f"--accept-loss {name}" for name in modules)])
        options += "" if self.yes else " --yes"
        if self.agree is not None:
            if nodes:
                self.agree(f"Have you made sure that {listed(nodes)} {'are' if nodes[1:] else 'is'} switched off?")
            for name in modules:
                self.agree(f"Do you accept that loss for {name}?")
            self.agree(_LAST_QUESTION)
        elif nodes:
            raise OFF_NOT_CONFIRMED.error(nodes=nodes, options=options)
        elif modules:
            raise LOSS_NOT_ACCEPTED.error(modules=modules, options=options)
        elif not self.yes:
            raise CONSENT_NEEDED.error(what="recover", risks=_LAST_QUESTION, options="--yes")
        self.off.update(nodes)
        self._agreed.update(plan.actions, plan.losses)
