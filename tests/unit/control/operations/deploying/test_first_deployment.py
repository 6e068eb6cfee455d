# SPDX-License-Identifier: Apache-2.0
"""The abort of an application's first deployment that has stopped, after other operations have run."""

from pathlib import Path

import pytest

from farmd.base.net.codec import to_json
from farmd.config.app.reader import parse_app
from farmd.config.module.proxy_text import PROXY_MODULE, proxy_module_text
from farmd.control.operations.apps import deploy
from farmd.control.operations.book import OperationBook
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import run
from farmd.control.operations.runner import conduct
from farmd.model.rolling import ReleaseOrder
from farmd.modules.apps.translation import module_changes


@pytest.mark.parametrize(("later_sites", "left"), [((), set()), (("blog",), {"blog", PROXY_MODULE})])
def test_the_proxy_that_it_has_added_stays_only_if_another_site_uses_it(monkeypatch, later_sites, left):
    modules = {PROXY_MODULE: proxy_module_text("192.0.2.100")}
    for name in ("shop", *later_sites):
        app = parse_app(f'name = "{name}"\nhosts = ["{name}.example.com"]\n[web]\ncommand = "serve"\n')
        modules |= module_changes(app, modules)

    def change_modules(_, texts):
        yield from ()
        modules.update(texts)

    monkeypatch.setattr(deploy, "module_texts", lambda _: modules)
    monkeypatch.setattr(deploy, "release_file", lambda *_: "")
    monkeypatch.setattr(deploy, "change_modules", change_modules)
    book, order = OperationBook(), to_json(deploy.AppOrder("shop", ReleaseOrder()))
    names = {"kind": "application", "what": "deployment of shop", "command": "deploy", "by": "root", "leader": "node1"}
    state = {"former": {"shop": "", PROXY_MODULE: ""}}
    record = book.merge(book.new_record(0, order=order, state=state, request="abort", **names))

    run(conduct(deploy.KIND, record, Clients(Path()), book.save))

    assert ({name for name, text in modules.items() if text}, book.open) == (left, [])
