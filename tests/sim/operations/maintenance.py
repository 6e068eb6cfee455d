# SPDX-License-Identifier: Apache-2.0
"""What a server's package manager and systemd do for an upgrade and a patch, as a model."""

import math
from collections import namedtuple

from farmd.control.install.layout import Kind

PACKAGE = namedtuple("Package", "version files kind architecture")("2", "new", Kind.DEB, "amd64")
HANGS, FAILS, RESTARTS_FARMD = "hangs", "fails", "restarts-farmd"
"""Commands of a patch. The first two do so only on node2, and only once."""


class Maintenance:
    """The units that run beside the farmd of `server`, and the routes that start and show them."""

    def __init__(self, server):
        self._server, self._scheduler = server, server.cluster.scheduler
        self.upgrade = {"version": "1", "files": "old", "kind": Kind.DEB, "architecture": "amd64"}
        self.upgrade |= {"state": "", "runs": False}
        self.jobs = {}
        self.routes = [
            ("GET", "/v1/upgrade", self._show_upgrade),
            ("POST", "/v1/upgrade/package", self._show_upgrade),
            ("POST", "/v1/upgrade", self._install),
            ("GET", "/v1/patch", self._show_patch),
            ("PUT", "/v1/patch/jobs/{job}", self._start_job),
            ("GET", "/v1/patch/jobs/{job}", self._show_job),
            ("DELETE", "/v1/patch/jobs/{job}", self._end_job),
        ]

    def cut_off(self):
        if self.upgrade["runs"]:
            self.upgrade |= {"state": "failed: it was cut off", "runs": False}
        for job in self.jobs.values():
            job["is_running"] = False

    def _in_this_boot(self, delay_s, work):
        boot = self._server.boots
        if delay_s < math.inf:
            self._scheduler.later(delay_s, lambda: self._server.is_on and self._server.boots == boot and work())

    async def _show_upgrade(self, _):
        return dict(self.upgrade)

    async def _install(self, _):
        self.upgrade |= {"state": "installing", "runs": True}
        end = {"state": "done", "runs": False, "version": PACKAGE.version, "files": PACKAGE.files}
        self._in_this_boot(2, lambda: self._server.restart_farmd(3))
        self._in_this_boot(6, lambda: self.upgrade.update(end))
        return dict(self.upgrade)

    async def _show_patch(self, _):
        state = {"begun_at": "", "is_done": False, "is_running": False, "drained": [], "run": "", "steps": []}
        return state | {"boot": str(self._server.boots), "can_reboot": True}

    async def _start_job(self, request):
        server, name, command = self._server, request.path_params["job"], request.body["command"]
        if request.body["reboot"]:
            self._in_this_boot(1, lambda: server.reboot(20))
        elif name not in self.jobs:
            is_odd = server.name == "node2" and not self.jobs
            job = self.jobs[name] = {"is_running": True, "status": None, "lines": [], "offset": 0}
            if command == RESTARTS_FARMD:
                self._in_this_boot(1, lambda: server.restart_farmd(3))
            end = {"is_running": False, "status": int(is_odd and command == FAILS)}
            self._in_this_boot(
                math.inf if is_odd and command == HANGS else 5, lambda: job["is_running"] and job.update(end)
            )
        return {"accepted": True, "text": "it runs"}

    async def _end_job(self, request):
        self.jobs.get(request.path_params["job"], {}).update(is_running=False)
        return {"accepted": True, "text": "it has ended"}

    async def _show_job(self, request):
        unknown = {"is_running": False, "status": None, "lines": [], "offset": 0}
        return dict(self.jobs.get(request.path_params["job"], unknown))
