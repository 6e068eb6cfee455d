# SPDX-License-Identifier: Apache-2.0
"""The cluster's revisions, as a model: all nodes take one at once. The shipped reader and the shipped lock judge it."""

from contextlib import asynccontextmanager
from dataclasses import replace
from functools import cache

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue.changes import NO_SUCH_SERVICE
from farmd.base.findings.catalogue.operations import REMOVAL_LACKS_QUORUM
from farmd.base.findings.catalogue.revisions import CHANGE_UNDER_WAY
from farmd.config.farm import reader
from farmd.config.toml_text import tables
from farmd.control.revisions.files import ClusterFiles, StoredFile
from farmd.control.revisions.folder import write_modules
from farmd.daemon.changes.edits import without_member
from farmd.model.envelope import OPERATION_VARIABLE
from tests.sim.operations.scheduler import pause

PATH = "/srv/www"
UNKNOWN_TO_A_NODE, NEVER_STARTS = "exotic", "broken"
"""Names of modules. A node refuses the first. The application of the second fails."""


def module_files(name, port):
    """Return the files of a module that serves `port`. The one at port 80 has the shared path, and a script."""
    text = f'services = ["{name}"]\n[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nport = {port}\n'
    if port != 80:
        return {f"{name}/module.toml": StoredFile(text.encode())}
    text += f'[[shared]]\npath = "{PATH}"\n'
    return {f"{name}/module.toml": StoredFile(text.encode()), f"{name}/bin/update": StoredFile(b"#!/bin/sh\n", True)}


def first_files(size):
    members = (
        f'[[member]]\nname = "node{n + 1}"\nnumber = {n}\naddresses = ["192.0.2.{n + 1}"]\n' for n in range(size)
    )
    return ClusterFiles(
        f'[farm]\nname = "web"\n{"".join(members)}', {}, module_files("site", 80) | module_files("old", 81)
    )


@cache
def _parse(top, farm_toml, modules):
    """Write these files into a new folder below `top`, and return the shipped reader's result or its error."""
    folder = top / f"etc{_parse.cache_info().misses}"
    folder.mkdir()
    write_modules(dict(modules), folder)
    for name in ("site", "old", "extra"):  # `module remove` looks for the files that farmd has set aside.
        (folder / "modules/.earlier" / name / "1").mkdir(parents=True)
    (folder / "ca.pem").touch()
    (folder / "farm.toml").write_text(f'{farm_toml}[node]\nname = "{tables(farm_toml)["member"][0]["name"]}"\n')
    try:
        return reader.load(folder / "farm.toml")
    except ConfigError as error:
        return error


class Settings:
    """The newest revision, and the routes that show and change it."""

    def __init__(self, cluster, files):
        self._cluster = cluster
        self.number, self.files, self.config = 1, files, self.parse(files)
        self.farm_toml = self.config.path
        self._is_changing = False

    def parse(self, files):
        config = _parse(self._cluster.top, files.farm_toml, tuple(sorted(files.modules.items())))
        if isinstance(config, ConfigError):
            raise ConfigError(config.problems)
        return config

    @asynccontextmanager
    async def between_changes(self):
        if self._is_changing:
            raise CHANGE_UNDER_WAY.error()
        yield

    async def show(self, *_):
        revision = {"number": self.number, "confirm_s": 0}
        return {"revision": revision, "is_in_force": True, "modules": {}, "farm_toml": self.files.farm_toml}

    async def show_kept(self, _):
        """No service has run before its module, so a removal stops all."""
        modules = [module.name for module in self.config.modules]
        return {"kept": {}, "down": [], "modules": modules, "farm_toml": str(self.config.path)}

    async def compare(self, _, request):
        return self._answer(self._wanted(request.body, asks_all=request.body.get("ask_all")))

    async def change(self, farmd, request):
        """Make the next revision, unless a node refuses it or another operation than the caller has the lock."""
        operation = request.environment.get(OPERATION_VARIABLE, "")
        async with self.between_changes():
            self._is_changing = True
        try:
            await farmd.operations.refuse_change(operation)
            await pause(0.05)
            answer = self._answer(files := self._wanted(request.body, asks_all=True))
        finally:
            self._is_changing = False
        if files != self.files:
            self._cluster.judge.before_revision(operation)
            self.number, self.files, self.config = self.number + 1, files, self.parse(files)
            self._cluster.take_revision()
        return answer | {"revision": self.number}

    def _wanted(self, body, *, asks_all):
        files = self.files
        if body.get("based_on") not in (None, self.number):
            raise CHANGE_UNDER_WAY.error()
        if "modules" in body:
            files = ClusterFiles.decode({"farm_toml": body["farm_toml"], "keys": {}, "modules": body["modules"]})
        elif removed := body.get("module_tomls"):
            files = replace(
                files, modules={path: file for path, file in files.modules.items() if path.split("/")[0] not in removed}
            )
        elif "remove" in body:
            files = without_member(files, body["remove"])
        modules = [module.name for module in self.parse(files).modules]
        if asks_all and not self._cluster.has_quorum:
            raise REMOVAL_LACKS_QUORUM.error(module="the change", away=["most nodes"])
        if asks_all and UNKNOWN_TO_A_NODE in modules:
            raise NO_SUCH_SERVICE.error(module=UNKNOWN_TO_A_NODE, unit=UNKNOWN_TO_A_NODE, me="node2")
        return files

    def _answer(self, files):
        return {"revision": self.number, "files": [], "text": "", "difference": "differs" * (files != self.files)}
