# SPDX-License-Identifier: Apache-2.0
"""Gives a module host names, and adds the proxy for them if there is none: `module add proxy --host`."""

from __future__ import annotations

import difflib
import os
from collections.abc import Sequence
from pathlib import Path

from farmd.base.findings.catalogue.proxy import HOSTS_OF_APPLICATION, HOSTS_WITHOUT_MODULE
from farmd.base.phrases import listed
from farmd.config.edit import Append, Set, edit
from farmd.config.module import store
from farmd.config.module.extend import with_uploads
from farmd.config.module.folder import MODULES, load_modules
from farmd.config.module.proxy_text import PROXY_MODULE
from farmd.config.module.reader import MODULE_FILE, parse_module
from farmd.config.module.values import ModuleConfig
from farmd.config.toml_text import read_text
from farmd.control.operations.change import patient_client
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.add_plan import GUESSED, propose
from farmd.control.operations.module_changes.module_add import NewModule, drafted, plan_module
from farmd.control.operations.module_changes.module_change import is_managed, put_in_force, refuse_other_edits
from farmd.control.operations.operator import Operator
from farmd.control.operations.progress import Steps
from farmd.model.plans import ChangePlan, PlanStep


def add_site(cluster: Clients, config: Path, new: NewModule, operator: Operator) -> Steps[None]:
    """Add the host names of `new` to the `[site]` of the module that its `to` names, and put that in force.

    The same change adds the proxy, or the ports that it lacks. A refusal restores both modules.
    """
    modules = {module.name: module for module in load_modules(config)}
    proxy = new.name or next((module.name for module in modules.values() if module.proxy), PROXY_MODULE)
    refuse_other_edits(cluster, config, proxy)
    plan = plan_module(cluster, new.source.name, proxy, new.wanted)
    name, _, port = new.wanted.to.partition(":")
    module = modules.get(name)
    if module is None or module.source != MODULE_FILE:
        raise HOSTS_WITHOUT_MODULE.error(module=name)
    if module.application:
        raise HOSTS_OF_APPLICATION.error(module=name)
    site_text = with_uploads(_with_site(module, new.wanted.hosts, int(port)), new.uploads)
    proxy_folder = config.absolute().parent / MODULES / proxy
    with drafted(proxy_folder, plan["text"], new) as proxy_draft:
        changes = _difference(module.folder, site_text) + _difference(
            proxy_folder, read_text(proxy_draft / MODULE_FILE)
        )
        if is_managed(config):
            texts = {name: site_text, proxy: read_text(proxy_draft / MODULE_FILE)}
            patient_client(cluster).compare_configuration(module_tomls=texts, ask_all=True)
        steps = tuple(PlanStep("change-module", f"All nodes get the new files of {each}") for each in (name, proxy))
        change = ChangePlan(f"Send the requests for {listed(new.wanted.hosts)} to {name}", steps, (GUESSED,))
        yield from propose(cluster, change, "\n".join(changes), plan["notes"])
        with store.undone_if_refused(config, name), store.undone_if_refused(config, proxy):
            with store.copied(module.folder, {}, lambda _: None) as site_draft:
                (site_draft / MODULE_FILE).write_bytes(site_text.encode())
                store.add(config, site_draft, {}, name)
            store.add(config, proxy_draft, {}, proxy)
            operator.offer_module_ports(config, proxy)
            result = f"{proxy} sends {name} the requests for its host names: see `farmctl status {name}`"
            yield from put_in_force(cluster, config, result, proxy)


def _with_site(module: ModuleConfig, hosts: Sequence[str], port: int) -> str:
    """Return the module.toml of `module` with a `[site]` at `port` that also has `hosts`. Raises ConfigError."""
    text = edit(read_text(module.file), Set(("site", "port"), port), file=str(module.file))
    known = set(module.site.hosts if module.site else ())
    additions = [Append(("site", "hosts"), host) for host in dict.fromkeys(hosts) if host not in known]
    text = edit(text, *additions, file=str(module.file))
    parse_module(text, module.file)
    return text


def _difference(folder: Path, text: str) -> list[str]:
    old = read_text(folder / MODULE_FILE) if os.path.isdir(folder) else ""
    names = f"module {folder.name} (old)", f"module {folder.name} (new)"
    return list(difflib.unified_diff(old.splitlines(), text.splitlines(), *names, lineterm=""))
