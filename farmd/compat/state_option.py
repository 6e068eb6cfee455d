# SPDX-License-Identifier: Apache-2.0
"""`farmctl mirror VERB --state FOLDER`, for scripts of release a8d736c1, whose mirrors needed no farmd.

If no farmd keeps the mirrors in FOLDER, one is started for the time of the command. Agents outlive it.
"""

from __future__ import annotations

import inspect
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from pathlib import Path
from typing import Annotated, Any

import typer

from farmd.base.errors import writing
from farmd.base.phrases import last_line_of
from farmd.base.places import DEFAULT_STATE_DIR, EVENTS_FILE
from farmd.cli.session import VERBS, Session
from farmd.findings.catalogue.install import FARMD_FOR_STATE_FAILED
from farmd.operations.progress import wait_until

_START_S = 60.0
_OPTION = Annotated[Path | None, typer.Option("--state", envvar="FARMCTL_MIRRORS", hidden=True)]


def with_state(verb: Any) -> Callable[..., None]:
    """Wrap the `farmctl mirror` command `verb` so that it also takes the hidden option `--state FOLDER`.

    If no farmd manages that folder, the wrapper runs the command against a temporary farmd. The wrapper is also
    registered in `VERBS`.
    """

    @wraps(verb)
    def run(session: Session, *words: Any, state: Path | None = None, **arguments: Any) -> None:
        """Run the command; with a `state` folder that no farmd manages, against a temporary farmd."""
        if state is None or _has_farmd(state.resolve()):
            verb(session, *words, **arguments)
            return
        with _farmd_for(state.resolve()) as socket:
            verb(session.override(socket), *words, **arguments)

    parameters = inspect.signature(verb, eval_str=True).parameters.values()
    option = inspect.Parameter("state", inspect.Parameter.KEYWORD_ONLY, default=None, annotation=_OPTION)
    run.__signature__ = inspect.Signature([*parameters, option])  # type: ignore[attr-defined]
    VERBS[run] = VERBS[verb]
    return run


def _has_farmd(state: Path) -> bool:
    """Return whether `state` is the mirrors folder of a regular farmd's state directory."""
    is_in_state_dir = state.name == "mirrors" and state.with_name(EVENTS_FILE).exists()
    return is_in_state_dir or state == (DEFAULT_STATE_DIR / "mirrors").resolve()


@contextmanager
def _farmd_for(state: Path) -> Iterator[Path]:
    """Run a temporary farmd, outside any cluster, for the mirrors in `state`, and yield its API socket."""
    with writing(state, "Give --state a folder that you may write to"):
        state.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="farmd-") as name, open(f"{name}/log", "wb") as log:
        config, socket = Path(name, "farm.toml"), Path(name, "api.sock")
        config.write_text('[node]\napi_socket = "api.sock"\nstate_dir = "."\n')
        Path(name, "mirrors").symlink_to(state)
        command = [sys.executable, "-P", "-m", "farmd.daemon", "--config", str(config)]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as farmd:
            try:
                wait_until(lambda: socket.exists() or farmd.poll() is not None, _START_S)
                if not socket.exists():
                    raise FARMD_FOR_STATE_FAILED.error(folder=state, said=last_line_of(Path(log.name)))
                yield socket
            finally:
                farmd.terminate()
