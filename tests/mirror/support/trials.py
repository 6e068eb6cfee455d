# SPDX-License-Identifier: Apache-2.0
"""Does to a mirror's node what farmd does for a module: runs the process of a trial, and asks for a gentle verify."""

import asyncio
import json
import subprocess
import sys

from farmd.base.errors import FarmError
from farmd.base.net.rpc import Line
from farmd.base.net.rpc_format import answer_or_error
from farmd.config.mirror.reader import TRIAL_RESULT
from farmd.mirror.connection.agent_calls import RunVerb, VerbOptions


def run_trial_process(node):
    """Return the outcome of the job that waits in the mirror's folder, which must leave no clone."""
    folder = node.state / "m"
    subprocess.run([sys.executable, "-P", "-m", "farmd.mirror.node.trial", folder], check=True, timeout=120)
    assert not list(node.home.glob(".*.farmd-trial"))
    outcome = answer_or_error(json.loads((folder / TRIAL_RESULT).read_text()))
    if isinstance(outcome, FarmError):
        raise outcome
    return outcome


def ask_agent_to_verify_gently(socket):
    """Return the number of the job."""

    async def ask():
        line = await Line.connect(socket, "the agent")
        listening = asyncio.create_task(line.listen(lambda _: None))
        try:
            return (await RunVerb("verify", VerbOptions(by_itself=True)).send(line.ask))["job"]
        finally:
            line.close()
            listening.cancel()

    return asyncio.run(ask())
