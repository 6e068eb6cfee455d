# SPDX-License-Identifier: Apache-2.0
"""After a boot, one of two nodes serves alone only if it was the last to serve."""

import pytest

from farmd.daemon.membership import boot_consent
from farmd.daemon.membership.boot_consent import BootConsent


@pytest.mark.parametrize(("last", "may"), [("together", False), ("alone", True), ("removed", False)])
def test_what_a_boot_leaves_of_the_consent(tmp_path, monkeypatch, last: str, may: bool) -> None:
    consent = BootConsent(tmp_path)
    assert not consent.is_given
    consent.observe(meets_peer=True, has_lease=True)
    consent.observe(meets_peer=False, has_lease=last != "together")
    assert BootConsent(tmp_path).is_given, "a restart of farmd changes nothing"
    if last == "removed":
        consent.revoke()

    monkeypatch.setattr(boot_consent, "boot_id", lambda: "another")

    assert BootConsent(tmp_path).is_given is may
