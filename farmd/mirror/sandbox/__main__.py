# SPDX-License-Identifier: Apache-2.0
"""`python -m farmd.mirror.sandbox` cuts itself off from this server, and tries an application.

`farmd.mirror.node.trial` starts it as process 1 of a new process namespace, and kills that after the answer. The
`SandboxJob` comes on standard input, and the `TrialOutcome` goes to standard output, both as lines of
`farmd.base.net.rpc_format`. The application's log goes to standard error.
"""

from __future__ import annotations

import asyncio
import json
import os
import pwd
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from farmd.base import libc
from farmd.base.errors import FarmError, reason_and_file
from farmd.base.files.handles import scoped
from farmd.base.files.links import open_folder
from farmd.base.files.owners import give_all_to, give_to_local_owners
from farmd.base.findings.catalogue.agent import SANDBOX_FAILED
from farmd.base.findings.catalogue.trials import QUERY_IMPOSSIBLE, SANDBOX_OUT_OF_MEMORY, SANDBOX_OUT_OF_ROOM
from farmd.base.net.codec import from_json, to_json
from farmd.base.net.rpc_format import Message, answer_line
from farmd.base.phrases import duration, in_bytes
from farmd.base.terminal import printable_line
from farmd.mirror.sandbox import application, files, network, units
from farmd.mirror.sandbox.cause import cause_in, paths_in, quoted
from farmd.mirror.sandbox.job import SandboxApplication, SandboxJob, TrialOutcome
from farmd.model.migrations import RehearsalOrder
from farmd.modules.checks.probe import CheckFailed

_QUERY_S = 4 * 3600.0
"""A query reads all of the data."""
_PR_CAPBSET_DROP = 24
_DROPPED_CAPABILITIES = {
    "SYS_MODULE": 16,
    "SYS_RAWIO": 17,
    "SYS_BOOT": 22,
    "SYS_TIME": 25,
    "AUDIT_CONTROL": 30,
    "MAC_ADMIN": 33,
    "SYSLOG": 34,
    "WAKE_ALARM": 35,
}
"""No namespace confines what these allow."""


def main() -> None:
    """Read one drill's job from standard input, run it in the sandbox, and write the outcome to standard output."""
    if os.getpid() != 1:
        sys.exit("farmd starts the sandbox itself: see `farmctl module drill --help`")
    request = json.load(sys.stdin)
    answer: Message | FarmError
    try:
        answer = to_json(_run_drill(from_json(SandboxJob, request)))
    except FarmError as error:
        answer = error
    except OSError as error:
        answer = SANDBOX_FAILED.error(cause=reason_and_file(error))
    sys.stdout.buffer.write(answer_line(request["n"], answer))


def _run_drill(job: SandboxJob) -> TrialOutcome:
    """Enter the sandbox, run the drill `job`, and return its outcome.

    Raises FarmError if a failure may be due to the sandbox's lack of memory or room.
    """
    left_out = _enter_sandbox(job)
    oom_kills = _oom_kills()
    began_s = time.monotonic()
    if job.rehearsal:
        outcome = _rehearse(job, job.rehearsal, left_out)
    elif job.application is None:
        status, message = _run_script(job, job.request.within_s, as_owner=True)
        outcome = TrialOutcome(status == 0, message)
    else:
        outcome = _drill_units(job, job.application, left_out)
    if outcome.good:
        return replace(outcome, seconds=round(time.monotonic() - began_s, 2))
    if _oom_kills() != oom_kills:
        raise SANDBOX_OUT_OF_MEMORY.error()
    if files.is_scratch_full():
        raise SANDBOX_OUT_OF_ROOM.error(size=in_bytes(files.SCRATCH_BYTES))
    return replace(outcome, paths=paths_in(outcome.message))


def _enter_sandbox(job: SandboxJob) -> list[Path]:
    """Isolate this process in the sandbox. Return the paths that the server has, and the sandbox lacks."""
    os.umask(0o022)
    texts = units.read(job.application.units) if job.application else {}
    sockets = [word for word in os.fsdecode(Path("/proc/net/unix").read_bytes()).split() if word[0] == "/"]
    if texts:
        units.enter_control_group()
    network.enter(with_addresses=bool(texts))
    left_out = files.enter(job.clones)
    for path in job.clones:
        with scoped(open_folder(Path(path))) as top:
            give_to_local_owners(top, job.request.user_ids, job.request.group_ids)
            if job.application and job.application.owner:
                give_all_to(top, job.application.owner)
    for capability in _DROPPED_CAPABILITIES.values():
        libc.call("prctl", _PR_CAPBSET_DROP, capability, 0, 0, 0)
    if texts:
        units.boot(texts)
    return [*left_out, *(Path(os.path.realpath(path)) for path in (*sockets, "/dev", "/sys", "/proc/sys"))]


def _rehearse(job: SandboxJob, order: RehearsalOrder, left_out: Sequence[Path]) -> TrialOutcome:
    """Start the database's server, if the job has one, and rehearse a migration."""
    from farmd.mirror.sandbox.rehearsal import rehearse  # A drill needs none of its imports.

    if job.application:
        try:
            asyncio.run(application.start(job.application, job.request.within_s))
        except CheckFailed as error:
            return TrialOutcome(False, f"the database does not start on the clone: {printable_line(str(error))}")
    rehearsal = rehearse(order, job.application.reached if job.application else {})
    if rehearsal.failure and not rehearsal.doubt:
        rehearsal = replace(rehearsal, doubt=_lacking_path(rehearsal.failure, left_out))
    return TrialOutcome(not rehearsal.failure, rehearsal.failure, rehearsal=rehearsal)


def _drill_units(job: SandboxJob, wanted: SandboxApplication, left_out: Sequence[Path]) -> TrialOutcome:
    """Start the application's units, run the job's query script if it has one, and return the drill's outcome.

    `left_out` are the server's paths that the sandbox lacks; a failure that names one is marked as doubtful. Raises
    FarmError if the query times out or says that it cannot run.
    """
    status: int | None = 0
    try:
        message = asyncio.run(application.start(wanted, job.request.within_s))
    except CheckFailed as error:
        status = 1
        message = printable_line(str(error))
    application_lines, of_systemd = application.recent_log_lines()
    _log([*application_lines, *of_systemd])
    if status:
        cause = cause_in(application_lines) or (
            quoted(application_lines[-1]) if application_lines else cause_in(of_systemd)
        )
        message += f": {cause}" if cause else ""
    elif job.request.script:
        status, message = _run_script(job, _QUERY_S, as_owner=False)
        if status in (None, os.EX_TEMPFAIL):
            raise QUERY_IMPOSSIBLE.error(cause=message)
    return TrialOutcome(not status, message, doubt=_doubt(wanted, message, left_out) if status else "")


def _doubt(wanted: SandboxApplication, message: str, left_out: Sequence[Path]) -> str:
    """Return why an application that failed with `message` might work outside the sandbox, or "".

    `left_out` are the server's paths that the sandbox lacks.
    """
    if doubt := _lacking_path(message, left_out):
        return doubt
    if not wanted.is_self_contained and network.has_called_in_vain():
        return "it tried to reach another service, and a drill has no network"
    return wanted.doubt


def _lacking_path(message: str, left_out: Sequence[Path]) -> str:
    for path in paths_in(message):
        if any(map(Path(os.path.realpath(path)).is_relative_to, left_out)):
            return f"a drill cannot use {path}"
    return ""


def _run_script(job: SandboxJob, within_s: float, *, as_owner: bool) -> tuple[int | None, str]:
    """Run the job's script in the first cloned directory, and return its exit status and last line of output.

    The status is None after `within_s`. With `as_owner`, the script runs as the owner of that directory.
    """
    script = files.OWN / "trial"
    script.write_text(job.request.script)
    script.chmod(0o755)
    place = next(iter(job.clones))
    owner_stat = os.stat(place if as_owner else script)
    groups = [owner_stat.st_gid]
    with suppress(KeyError):
        account = pwd.getpwuid(owner_stat.st_uid)
        groups = [account.pw_gid, *os.getgrouplist(account.pw_name, account.pw_gid)]
    log = files.OWN / "trial.log"
    status = None
    with log.open("ab") as output, suppress(subprocess.TimeoutExpired):
        status = subprocess.call(
            [str(script)],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=place,
            env=job.request.environment,
            user=owner_stat.st_uid,
            group=groups[0],
            extra_groups=groups,
            timeout=within_s,
        )
    lines = application.tail(log)
    _log(lines)
    if status is None:
        return None, f"its script has not ended within {duration(within_s)}"
    return status, quoted(lines[-1]) if lines else "it said nothing"


def _log(lines: Sequence[str]) -> None:
    sys.stderr.writelines(f"{line}\n" for line in lines)


def _oom_kills() -> int:
    """Return how many processes the kernel has killed for lack of memory since boot."""
    counters = dict(line.split() for line in Path("/proc/vmstat").read_text().splitlines())
    return int(counters["oom_kill"])


if __name__ == "__main__":
    main()
