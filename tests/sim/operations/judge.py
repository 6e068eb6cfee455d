# SPDX-License-Identifier: Apache-2.0
"""The promises that must hold at every moment of a history. They go by what is done to the servers, not by records."""

from farmd.base.errors import ConfigError
from farmd.model.envelope import OPERATION_VARIABLE
from tests.sim.operations.releases import BAD


class Judge:
    """Watches `cluster`, and raises AssertionError when a promise is broken. `story` says how it came to that."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.story = []
        self.foreign_drains = set()
        """The nodes that a person has drained, and not undrained."""
        self.doomed = set()
        """The operations that apply a folder which must fail."""
        self.overtaken = set()
        """The operations after which another one has changed something. Only a person may wake them."""
        self.earlier = {}
        """By operation: those that had been accepted when it was asked for."""
        self.begun = []
        self.outcomes, self.disturbed = [], set()
        self._actor = None
        self._former_actors = []
        self._removers = []

    def tell(self, text):
        self.story.append(f"{self._cluster.scheduler.now_s:9.3f}  {text}")

    def look(self):
        for server in self._cluster.powered:
            if server.release != self._cluster.releases.published and not server.is_checked:
                for module in self._cluster.modules_with_files:
                    assert not self._may_get_clients(server, module), (
                        f"clients get an unchecked release on {server.name}"
                    )

    def before_disturbance(self, server, module, what):
        self.disturbed.add(server.name)
        assert not self._may_get_clients(server, module), f"{server.name} has clients of {module}, and {what}"

    def before_restart(self, server, module):
        """An order that was on its way at an interrupt may come after the lease's end. It is a plain restart then."""
        if not self._actor.was_interrupted:
            self.before_disturbance(server, module, "restarts it")

    def before_publication(self, release):
        assert release != BAD, "clients get an unchecked release: one that fails its checks is published"

    def before_undrain(self, node):
        assert node not in self.foreign_drains, f"a foreign drain has ended: that of {node}"

    def before_first_run(self, operation):
        jumpers = [other for other in self.begun if operation in self.earlier.get(other, ())]
        assert not jumpers, f"the line is jumped: {operation} begins after {jumpers}"
        self.begun.append(operation)

    def before_call(self, process, method, target, body):
        """Note that the operation's `process` makes a call. One that changes a node must be the only such process."""
        process.has_ended = target.endswith("/save") and body["record"]["phase"] != "running"
        if method == "GET" or target.startswith("/v1/operations") or target.endswith("/end"):
            return
        operation = process.environment[OPERATION_VARIABLE]
        is_alone = process not in self._former_actors and operation not in self.overtaken
        assert is_alone, f"two operations at once: {operation} goes on after another has begun"
        if self._actor not in (None, process):
            self._former_actors.append(self._actor)
            self.overtaken |= {self._actor.environment[OPERATION_VARIABLE]} - {operation}
        self._actor = process

    def before_revision(self, operation):
        is_under_way = self._actor is not None and self._actor.is_alive and not self._actor.has_ended
        assert operation or not is_under_way, "two operations at once: settings change beside an operation"

    def before_removal(self, module):
        self._removers.append(self._actor)
        assert self._actor.environment[OPERATION_VARIABLE] not in self.doomed, f"a removal before a refusal: {module}"

    def after_step(self, process, progress):
        self.tell(f"{process.server.name}: [{progress.step}] {progress.text}")
        if progress.outcome:
            self.outcomes.append(progress)
        if progress.step == "error" and process in self._removers:
            assert progress.values["code"] != ConfigError.code, "a removal before a refusal of the folder"

    def _may_get_clients(self, server, module):
        """Return whether nothing keeps clients from `server`. False if the operation has found no peer for them."""
        lease = self._cluster.lease_of(server)
        return not (module in server.withdrawn or server.number in self._cluster.drained or module in lease.keeps)
