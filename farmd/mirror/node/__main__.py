# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.mirror.node FOLDER` runs a mirror's agent until a request or SIGTERM stops it.

FOLDER holds the node's `mirror.toml`. A primary first resigns, or steps down. The log goes to standard error.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import os
import signal
import sys
from pathlib import Path

from farmd.base.errors import FarmError, reason_and_file
from farmd.base.net.rpc import LineServer
from farmd.base.threads import reserve_threads
from farmd.config.mirror.reader import SOCKET, WANTED, load, preload
from farmd.mirror.datapath.directories import set_watched
from farmd.mirror.datapath.guard_mounts import close_replicas_on_failure
from farmd.mirror.node.agent import Agent
from farmd.mirror.node.arbitration.addresses import AddressMonitor
from farmd.mirror.node.calls import REQUEST_S, AgentCalls
from farmd.mirror.node.local import absence
from farmd.mirror.node.local.files import AgentFiles, core_settings
from farmd.mirror.node.local.layout import take_next_layout
from farmd.mirror.node.monitors import shutdown
from farmd.mirror.node.monitors.hanging_disk import watch_for_hanging_disk, watch_for_hanging_receiver
from farmd.mirror.protocol.commands import PublishEvent
from farmd.mirror.protocol.requests import Stop
from farmd.model.runtime.events import MirrorEventType


async def _run(folder: Path) -> None:
    reserve_threads()
    take_next_layout(folder)
    config = load(folder)
    wall_offset_ns = core_settings(config).wall_offset_ns
    agent = Agent(config, folder, AgentFiles(config, folder))
    with close_replicas_on_failure(folder):
        # Prepare before the socket opens: farmd shows an agent's last error only if that agent has never answered.
        agent.prepare()
    running = asyncio.create_task(agent.run())
    stopping: list[asyncio.Task[None]] = []
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(
            number, lambda: stopping.append(asyncio.create_task(_stop_by_signal(agent)))
        )
    server = LineServer(folder / SOCKET, AgentCalls(agent).answer)
    server.missed.extend(shutdown.take_last_events(folder))
    await server.start()
    agent.on_event = server.publish
    watching = AddressMonitor(agent, folder).run(), watch_for_hanging_disk(agent), watch_for_hanging_receiver(agent)
    watches = [asyncio.create_task(watcher) for watcher in watching]
    await asyncio.wait([running])
    for watch in watches:
        watch.cancel()
    await server.close()
    shutdown.keep_last_events(folder, server.missed)
    if os.path.exists(folder / WANTED) and shutdown.server_stays_up():  # noqa: ASYNC240 - the agent ends
        # The server runs on, and no agent would notice if somebody removed a guard mount and wrote to the replica. Note
        # that on disk: if the server reboots before another agent has checked the guard mounts, the next resync
        # compares everything.
        set_watched(folder, is_watched=False)
    await running
    absence.record_stop_time(folder, wall_offset_ns)


async def _stop_by_signal(agent: Agent) -> None:
    """Stop the agent. If farmd will start it again, first publish an event that says how to stop it for good."""
    has_module = agent.config.has_module(agent.folder)
    if os.path.exists(agent.folder / WANTED):  # noqa: ASYNC240 - the agent ends
        subject, noun = ("the module's application", "module") if has_module else ("the mirror", "mirror")
        text = (
            "a signal stops this agent, as from `systemctl stop` or a shutdown. If farmd runs, it starts the agent "
            f"again. To stop {subject} here, run `farmctl {noun} stop {agent.config.name}`"
        )
        agent.publish_event(PublishEvent(MirrorEventType.SIGNALLED, text, {}))
    # systemd stops a module's services before its mirror (`After=`). Waiting for other services delays the failover.
    if not has_module:
        await shutdown.wait_for_other_services(lambda: agent.primary.is_mounted)
    await agent.submit(Stop(), REQUEST_S)


def main() -> int:
    """Run a mirror's agent from the command line. Return 0 after a stop, or 1 after an error, which is printed."""
    parser = argparse.ArgumentParser("farmd.mirror.node", description="A mirror's agent on this node.")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--debug", action="store_true", help="log every command of the core")
    arguments = parser.parse_args()
    folder = arguments.folder.resolve()
    level = logging.DEBUG if arguments.debug else logging.INFO
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s", stream=sys.stderr)
    logging.getLogger("farmd.mirror.node").setLevel(level)
    os.chdir("/")  # a working directory inside the replicated directory would prevent its unmount
    try:
        with contextlib.suppress(KeyboardInterrupt):
            preload(folder)
            asyncio.run(_run(folder))
    except (FarmError, OSError) as error:
        sys.stderr.write(f"{reason_and_file(error)}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
