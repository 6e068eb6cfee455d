# SPDX-License-Identifier: Apache-2.0
"""The removal of an application's folders. No user is made or deleted."""

import pytest

from farmd.modules.apps import account, layout


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setattr(layout, "ROOT", tmp_path)
    monkeypatch.setattr(layout, "REMOVED", tmp_path / ".removed")
    monkeypatch.setattr(layout, "health_file", lambda _: tmp_path / "run/health")
    monkeypatch.setattr(account, "_run", lambda *_: None)
    (tmp_path / "shop/release").mkdir(parents=True)
    return tmp_path


def test_a_failed_first_deployment_deletes_no_file_that_was_in_the_folder_before(root):
    (root / "shop/orders.sqlite").write_text("Ours.")

    account.remove_account("shop")

    assert [path.read_text() for path in root.glob(".removed/shop-*/orders.sqlite")] == ["Ours."]


def test_empty_folders_leave_nothing(root):
    account.remove_account("shop")

    assert not list(root.iterdir())
