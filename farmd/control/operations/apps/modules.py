# SPDX-License-Identifier: Apache-2.0
"""Changes the modules of an application in one revision."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from farmd.base.errors import FarmError, NotFound
from farmd.base.phrases import listed
from farmd.control.operations.apps.plan import module_texts
from farmd.control.operations.change import commit, wait_in_force
from farmd.control.operations.clients import Clients
from farmd.control.operations.module_changes.module_change import nodes_of
from farmd.control.operations.progress import Progress, Steps, wait
from farmd.model.cluster.nodes import SILENT
from farmd.modules.apps import layout

_STOP_S = 3700.0
"""A worker may take an hour to finish its job."""
_GONE_S = 60.0
_PROXY_S = 30.0


def change_modules(cluster: Clients, texts: Mapping[str, str], **first_data: str) -> Steps[None]:
    """Give modules the module.toml `texts`, and wait until each living node uses them. Safe to repeat.

    A module with an empty text is stopped and removed. `first_data` are `data_of` and `data_on`, for a new mirror.
    """
    present = module_texts(cluster)
    if not (changes := {module: text for module, text in texts.items() if text != present.get(module, "")}):
        return
    for module in (module for module, text in changes.items() if not text):
        yield from stop_everywhere(cluster, module)
    by_verb: dict[str, list[str]] = {}
    for module, text in changes.items():
        by_verb.setdefault("removing" if not text else "changing" if module in present else "adding", []).append(module)
    words = (f"{verb} the module{'s' * (len(names) > 1)} {listed(names)}" for verb, names in by_verb.items())
    yield Progress("modules", ", and ".join(words), values={"modules": list(changes)})
    revision = (yield from commit(cluster, shows_difference=False, module_tomls=changes, **first_data)).data["revision"]
    yield from wait_for_all_nodes(cluster, revision)


def wait_for_all_nodes(cluster: Clients, revision: int) -> Steps[None]:
    """Wait until each living node and its proxies use `revision`. Raises FarmError."""
    for node in living_nodes(cluster):
        yield from wait_in_force(cluster.on(node), revision)
    for node in living_nodes(cluster):  # A proxy that does not follow is a finding of its own.
        yield from wait(partial(_are_proxies_current, cluster.on(node)), _PROXY_S, what="the proxies", every_s=0.3)


def living_nodes(cluster: Clients) -> list[str | None]:
    """Return the nodes that are not away, as `Clients.on` takes them."""
    living = (member for member in nodes_of(cluster) if member["state"] not in SILENT)
    return [None if member["self"] else member["name"] for member in living]


def await_removal(name: str) -> Steps[None]:
    """Wait a while until this node has removed the folders of the former application `name`."""
    with suppress(PermissionError):
        yield from wait(lambda: not layout.top_folder(name).exists(), _GONE_S, what=f"the removal of {name}")


def stop_everywhere(cluster: Clients, module: str) -> Steps[None]:
    """Stop `module` on all living nodes, and wait for that. A node that does not answer stops it at its removal."""
    yield Progress("stop", f"stopping module {module}", values={"module": module})
    told = []
    # The node that runs a single instance comes last: else another would take it over.
    for node in sorted(living_nodes(cluster), key=partial(_is_serving, cluster, module)):
        with suppress(FarmError):
            cluster.on(node).client().order_module(module, "stop")
            told.append(node)
    for node in told:
        with suppress(NotFound):
            yield from wait(partial(_has_stopped, cluster.on(node), module), _STOP_S, what=f"{module} to stop")


def _are_proxies_current(cluster: Clients) -> bool:
    """Return whether the proxies on the node of `cluster` route by the present modules. Raises FarmError."""
    return bool(cluster.client().proxies().data.get("are_current", True))


def _is_serving(cluster: Clients, module: str, node: str | None) -> bool:
    """Return whether `module` serves on `node`; False if that does not answer."""
    with suppress(FarmError):
        return cluster.on(node).client().module(module).data["serving"]
    return False


def _has_stopped(cluster: Clients, module: str) -> bool:
    """Return whether `module` has stopped on the node of `cluster`, or that node no longer answers."""
    with suppress(FarmError):
        return cluster.client().module(module).data["state"] == "STOP"
    return True
