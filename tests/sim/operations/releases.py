# SPDX-License-Identifier: Apache-2.0
"""The sync agents, as a model of `shared_paths.turns` and `transaction`. An orphan runs the shipped `go_back_alone`."""

from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from farmd.base.envelope import error_data
from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.sync import DEPLOY_ABANDONED, SYNC_BUSY
from farmd.control.operations.clients import Clients
from farmd.control.operations.deploying import orphan
from farmd.files.shared_paths.turns import ABANDONED_S
from tests.sim.operations.scheduler import pause
from tests.sim.operations.settings import PATH

FIRST, EARLIER, GOOD, BAD = "first", "earlier", "good", "bad"
"""The releases. The last fails its checks."""


@dataclass(eq=False)
class Job:
    """The staging of `release` on the servers `holders`, led by `leader` for the rolling operation `roll`."""

    leader: object
    roll: str
    release: str
    holders: list
    asked_s: float
    steps: list = field(default_factory=list)
    end: dict | None = None

    def report(self, step, node="", **values):
        self.steps.append({"step": step, "node": node, "values": values})


class Releases:
    """The published release of the one shared path, and the routes that change it."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.published = FIRST
        self._jobs = []

    async def show(self, *_):
        return {"paths": [{"path": PATH, "directory": PATH, "state": "published", "is_certbots": False}]}

    async def begin(self, farmd, request):
        holders = self._cluster.powered
        for server in holders:
            if server.job is not None or not self._cluster.has_quorum:
                raise SYNC_BUSY.error(me=server.name, work="a deployment")
        release = request.body["source"] or EARLIER
        job = Job(farmd.server, request.body["roll"], release, holders, self._cluster.scheduler.now_s)
        self._jobs.append(job)
        for server in holders:
            server.job = job
        names = [server.name for server in holders]
        job.report("prepared", version=2, path=PATH, paths=[PATH], nodes=names, failing={}, is_loaded=True)
        self._cluster.scheduler.start(self._watch(job))
        return {"job": str(len(self._jobs) - 1)}

    async def follow(self, _, request):
        job, after = self._jobs[int(request.path_params["job"])], int(request.query_params["after"])
        job.asked_s = self._cluster.scheduler.now_s
        if job.end is None and not job.steps[after:]:
            await pause(0.3)
        return {"steps": job.steps[after:], "is_over": job.end is not None} | (job.end or {})

    async def steer(self, _, request):
        job, command, node = self._jobs[int(request.path_params["job"])], request.body["command"], request.body["node"]
        holders = {server.name: server for server in job.holders if server.job is job}
        if job.end is not None:
            return {}
        if command in ("switch", "revert"):
            if node in holders:
                holders[node].load(job.release if command == "switch" else self.published)
            job.report("steered", node, command=command, is_gone=node not in holders)
            return {}
        if command == "commit" and self._cluster.has_quorum:
            self._cluster.judge.before_publication(job.release)
            self.published = job.release
            job.report("published", version=2)
        job.end = {} if self.published == job.release and command == "commit" else _abandoned()
        for server in self._cluster.powered:
            if server.job in (job, None):
                server.job = None
                server.load(self.published, is_planned=False)
        return {}

    async def _watch(self, job):
        """End `job` if its leader dies or its operation falls silent. Each server then goes back by itself."""
        while job.end is None:
            if job.leader.job is not job or self._cluster.scheduler.now_s - job.asked_s > ABANDONED_S:
                job.end = _abandoned()
                for server in job.holders:
                    if server.job is job:
                        server.spawn(partial(self._go_back, server, job))
            await pause(1)

    def _go_back(self, server, job):
        revert = partial(server.load, self.published) if server.release != self.published else None
        with suppress(FarmError):
            orphan.go_back_alone(Clients(self._cluster.socket_of(server)), job.roll, [PATH], revert)
        server.load(self.published, is_planned=False)
        server.job = None


def _abandoned():
    return {"failure": error_data(DEPLOY_ABANDONED.error(path=PATH))}
