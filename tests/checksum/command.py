# SPDX-License-Identifier: Apache-2.0
"""The checksum engine by itself, for tests that kill it.

python -m tests.checksum.command sync|verify SOURCE TARGET [--memo PATH] [--quick] [--resume] ...
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import sys
import time
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

from farmd.base.errors import FarmError
from farmd.files.copying.checksum import ChecksumRun, Difference, Options, PassMode, PassProgress, Reads


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a run ended."""

    mode: PassMode
    progress: PassProgress
    findings: tuple[Difference, ...]

    @property
    def complete(self) -> bool:
        """Everything could be read, and nothing changed meanwhile."""
        return self.progress.errors == 0 and self.progress.files_changing == 0

    @property
    def equal(self) -> bool:
        """The target equals the source now."""
        return self.complete and (self.mode is PassMode.COPY or self.progress.files_differing == 0)


def _words() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    verbs = parser.add_subparsers(dest="verb", required=True)
    for verb in ("sync", "verify"):
        one = verbs.add_parser(verb)
        one.add_argument("source")
        one.add_argument("target", type=Path)
        one.add_argument("--quick", action="store_true", help="believe the memo of the last sync")
        one.add_argument("--resume", action="store_true", help="skip what an interrupted sync has verified")
        one.add_argument("--memo", help="path prefix of the memos; .source and .target are added")
        one.add_argument("--threads", type=int, default=os.cpu_count() or 2)
        one.add_argument("--rate", type=int, default=0, help="bytes a second that the source sends at most")
    return parser.parse_args()


def _options(words: argparse.Namespace, root: Path, end: str) -> Options:
    return Options(
        root=root,
        memo=Path(f"{words.memo}.{end}") if words.memo else None,
        mode=PassMode.VERIFY if words.verb == "verify" else PassMode.COPY,
        reads=Reads.QUICK if words.quick else Reads.CONTENTS,
        threads=words.threads,
        resume=words.resume,
        rate_bytes_s=words.rate,
    )


def _connect(words: argparse.Namespace, stack: ExitStack) -> socket.socket:
    """To a child process that is the source."""
    ours, theirs = socket.socketpair()
    child = os.fork()
    if child == 0:
        ours.close()
        try:
            ChecksumRun(_options(words, Path(words.source), "source")).source(theirs.fileno(), theirs.fileno())
        except FarmError:
            os._exit(1)  # the target has heard why
        os._exit(0)
    theirs.close()
    stack.callback(os.waitpid, child, 0)
    return stack.enter_context(ours)


def main() -> int:
    """0: equal. 1: different, or not everything could be compared. 2: it failed, and standard error says why."""
    words = _words()
    try:
        with ExitStack() as stack:
            fd = _connect(words, stack).fileno()
            options, began = _options(words, words.target, "target"), time.monotonic()
            run = ChecksumRun(options)
            outcome = Outcome(options.mode, run.target(fd, fd), tuple(run.findings()))
            run.close()
        said = {"seconds": round(time.monotonic() - began, 3), "equal": outcome.equal} | asdict(outcome.progress)
        print(json.dumps(said))
        return 0 if outcome.equal else 1
    except (FarmError, OSError) as error:
        sys.stderr.write(f"checksum: {error}\n")
        return 2


if __name__ == "__main__":
    sys.exit(main())
