# SPDX-License-Identifier: Apache-2.0
"""Renews this server's certificate when the address or the authority has changed, or the certificate expires soon.

Every server has the authority's key, so that it can renew its certificate and let new servers in. When a server is
removed, the cluster gets a new authority, so the removed server's key is worthless.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from farmd.base.clock import CLOCK_SET
from farmd.base.errors import writing
from farmd.base.findings.catalogue.admin import CERTIFICATE_INVALID, CERTIFICATE_KEY_DIFFERS
from farmd.base.findings.catalogue.configuration import AUTHORITY_EXPIRES, CONSOLE_CERTIFICATE_EXPIRES
from farmd.base.places import CERTIFICATE, KEY, NAMED, NAMED_KEY
from farmd.config.farm.values import FarmConfig
from farmd.control.joining import certificates, founding
from farmd.control.revisions.files import AUTHORITY, AUTHORITY_KEY
from farmd.daemon.runtime.change_route import ChangeRoute, Prepared
from farmd.daemon.runtime.controller import Controller, ControllerStatus, EmitEvent, StepResult
from farmd.model.answers import Operation
from farmd.model.plans import ChangePlan, PlanStep

_WARNED_DAYS = 30
_ENDING = {AUTHORITY: AUTHORITY_EXPIRES, NAMED: CONSOLE_CERTIFICATE_EXPIRES}
"""The certificate files that no node can renew by itself, each with the finding that warns of its expiry."""


class ServerCertificate(Controller):
    """Keeps this server's certificate valid. Does nothing in a cluster made by hand, which has no authority."""

    name = "certificate"
    every_s = 3600.0
    wakes_on = (CLOCK_SET,)
    tolerates = ()

    def __init__(self, config: FarmConfig, emit: EmitEvent) -> None:
        """Declare the route that stores the console's certificate, and renew this node's own at once if needed."""
        super().__init__(emit)
        self.routes = (ChangeRoute("/v1/certificate", "Operation", self._take_named),)
        self._config = config
        self._folder = config.path.absolute().parent
        self._address = str(config.me.addresses[0])
        # Renew before the API answers: once it reports new keys as "in force", joining servers trust only the new
        # authority.
        with suppress(OSError, ValueError):  # The first step tries again, and reports it.
            self._log_renewal(is_renewed=self._renew_if_needed(self._address))

    async def step(self) -> StepResult:
        """Renew this node's certificate if it is invalid or expires soon."""
        self._log_renewal(is_renewed=await asyncio.to_thread(self._renew_if_needed, self._address))
        return StepResult()

    def _log_renewal(self, *, is_renewed: bool) -> None:
        if is_renewed:
            self._emit("certificate.renewed", f"this node has a new certificate for {self._address}")

    async def show(self) -> ControllerStatus:
        """Return a status with a warning for each certificate that only a person can renew and that expires soon.

        These are the authority's and the console's, from `_WARNED_DAYS` days before their end.
        """
        findings = []
        for file, kind in _ENDING.items():
            with suppress(OSError, ValueError):
                days_left = certificates.days_left((self._folder / file).read_text())
                if days_left <= _WARNED_DAYS:
                    findings.append(
                        kind(days=max(round(days_left), 1) if days_left > 0 else 0, has_ended=days_left <= 0)
                    )
        return ControllerStatus(findings=findings)

    async def _take_named(self, *, chain: str, key: str) -> Prepared:
        """Store the certificate that the console shows to browsers that ask for a host name. Both are in PEM."""
        try:
            key_matches = certificates.belong_together(chain, key)
        except ValueError as error:
            raise CERTIFICATE_INVALID.error(cause=error) from error
        if not key_matches:
            raise CERTIFICATE_KEY_DIFFERS.error()
        me = self._config.me.name
        step = PlanStep("certificate", f"The console of {me} shows it to browsers that use a host name", me)
        plan = ChangePlan(f"Give the console of {me} a new certificate", (step,))
        return Prepared(plan, partial(self._store_named, chain, key))

    async def _store_named(self, chain: str, key: str) -> Operation:
        with writing(self._folder, "Make room there"):
            await asyncio.to_thread(founding.write_for_web, self._folder, {NAMED_KEY: key, NAMED: chain})
        return Operation(accepted=True, text="the console shows this certificate to browsers that use a host name")

    def _renew_if_needed(self, address: str) -> bool:
        """Issue this node a new certificate for `address` unless its present one is good. Return whether it did.

        Does nothing in a cluster without a certificate authority.
        """
        try:
            keys = {name: (self._folder / name).read_text() for name in (AUTHORITY, AUTHORITY_KEY)}
        except FileNotFoundError:
            return False
        with suppress(OSError, ValueError):
            certificate, key = ((self._folder / name).read_text() for name in (CERTIFICATE, KEY))
            if certificates.is_good(certificate, keys[AUTHORITY], address) and certificates.belong_together(
                certificate, key
            ):
                return False
        founding.certify(self._folder, keys, self._config.me.name, address)
        return True
