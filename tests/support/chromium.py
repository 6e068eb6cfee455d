# SPDX-License-Identifier: Apache-2.0
"""A real browser on the reference site: one tab of Debian's Chromium, over HTTP/2.

Nothing steers it. The page's own script makes the requests, and reports each on the console, which Chromium logs.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Self

from farmd.base.findings.catalogue.lab import LAB_SERVER_TIMED_OUT
from farmd.lab import netns, pool
from farmd.lab.crowd import PageView
from farmd.lab.plan import SITE_NAME, VIP
from farmd.lab.visits import RequestKind

TAB_SCRIPT = f"""\
const settings = new URLSearchParams(location.hash.slice(1));
const pause = (seconds) => new Promise((resume) => setTimeout(resume, 1000 * seconds));

function report(kind, began, status, node, release, text) {{
  console.log(`view|${{kind}}|${{began}}|${{Date.now()}}|${{status}}|${{node ?? ""}}|${{release ?? ""}}|${{text}}|`);
}}

async function ask(kind, path, options) {{
  const began = Date.now();
  try {{
    const signal = AbortSignal.timeout(1000 * settings.get("timeout_s"));
    const answer = await fetch(path, {{cache: "no-store", signal, ...options}});
    await answer.text();
    report(kind, began, answer.status, answer.headers.get("Farm-Node"), answer.headers.get("Farm-Release"), "");
  }} catch (error) {{
    report(kind, began, 0, "", "", error.name);
  }}
}}

// The first message of a stream names its node. A stream that ends is opened again.
async function hold(kind, status, open) {{
  for (;;) {{
    const began = Date.now(), stream = open();
    let node;
    stream.onmessage = (message) => node ?? report(kind, began, status, node = message.data, "", "");
    await new Promise((resume) => stream.onclose = stream.onerror = resume);
    stream.close();
    node ?? report(kind, began, 0, "", "", "not opened");
    await pause(1);
  }}
}}

async function browse() {{
  for (let turn = 0; ; turn++) {{
    if (turn % 4 == 3) await ask("form", "{pool.FORM}", {{method: "POST", body: "item=1"}});
    else await ask("page", "{pool.ARTICLE}");
    await ask("asset", "{pool.FAVICON}");
    await pause(settings.get("pause_s"));
  }}
}}

console.log(`protocol|${{performance.getEntriesByType("navigation")[0].nextHopProtocol}}|`);
hold("websocket", 101, () => new WebSocket(`wss://${{location.host}}{pool.WEBSOCKET}`));
hold("events", 200, () => new EventSource("{pool.EVENTS}"));
if (settings.has("pause_s")) browse();
"""
_OPTIONS = (
    *("--headless", "--no-sandbox", "--disable-gpu", "--no-first-run", "--enable-logging=stderr"),
    *("--ignore-certificate-errors", "--no-proxy-server", "--disable-background-networking"),
    "--disable-background-timer-throttling",
    f"--host-resolver-rules=MAP {SITE_NAME} {VIP}, MAP * ~NOTFOUND",
)
_VIEW = re.compile(r'"view\|(\w+)\|(\d+)\|(\d+)\|(\d+)\|(.*?)\|(.*?)\|(.*?)\|"')
_PROTOCOL = re.compile(r'"protocol\|(.*?)\|"')
_OPEN_S = 120
_POLL_S = 0.1


class ChromiumTab:
    """A headless Chromium tab on the reference site, which keeps a WebSocket and an event stream until the block ends.

    Every `pause_s` it asks for a page and its favicon; each fourth time it posts the form instead.
    """

    def __init__(self, namespace: str, pause_s: float, timeout_s: float) -> None:
        netns.require_tools({"chromium": "chromium"})
        self._namespace = namespace
        self._url = f"http://{SITE_NAME}{pool.ARTICLE}#pause_s={pause_s}&timeout_s={timeout_s}"
        self._clock_offset_s = time.time() - time.monotonic()

    def __enter__(self) -> Self:
        """Start Chromium, and return once its streams are open and it has got a page."""
        with ExitStack() as held:
            folder = Path(held.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
            self._log = folder / "chromium.log"
            argv = netns.enter(self._namespace, ["chromium", *_OPTIONS, f"--user-data-dir={folder}", self._url])
            environment = os.environ | {"HOME": str(folder), "TMPDIR": str(folder)}
            with self._log.open("w") as log:
                process = subprocess.Popen(
                    argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, process_group=0
                )
            held.callback(_kill_group, process)
            self._wait_open(process)
            self._held = held.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._held.close()

    def views(self, since_s: float = 0.0) -> list[PageView]:
        """Return the tab's finished requests that began at `since_s` or later. Call before the block ends."""
        views = []
        for kind, began_ms, ended_ms, status, node, release, text in _VIEW.findall(self._read_log()):
            began_s = int(began_ms) / 1000 - self._clock_offset_s
            took_s = (int(ended_ms) - int(began_ms)) / 1000
            if began_s >= since_s:
                views.append(PageView(took_s, int(status), text, node, release, RequestKind(kind), began_s))
        return views

    def pages(self, since_s: float = 0.0) -> list[PageView]:
        """Return the tab's finished page and form requests that began at `since_s` or later."""
        return [view for view in self.views(since_s) if view.kind in (RequestKind.PAGE, RequestKind.FORM)]

    def node(self, kind: RequestKind = RequestKind.PAGE) -> str:
        """Return the node that answered the tab's last request of `kind`."""
        return [view.node for view in self.views() if view.kind is kind][-1]

    def protocol(self) -> str:
        """Return the protocol by which the tab loaded the page, such as `h2` for HTTP/2."""
        return str(_PROTOCOL.findall(self._read_log())[-1])

    def _read_log(self) -> str:
        return self._log.read_text(errors="replace")

    def _wait_open(self, process: subprocess.Popen[bytes]) -> None:
        """Wait until the tab has a page, a WebSocket and an event stream. Raises if Chromium ends
        or takes two minutes.
        """
        wanted = {RequestKind.PAGE, RequestKind.WEBSOCKET, RequestKind.EVENTS}
        deadline_s = time.monotonic() + _OPEN_S
        while not wanted <= {view.kind for view in self.views() if view.is_served}:
            if time.monotonic() > deadline_s or process.poll() is not None:
                kept = Path(tempfile.gettempdir()) / "farmd-lab-chromium.log"
                kept.write_text(self._read_log())
                raise LAB_SERVER_TIMED_OUT.error(host="Chromium", within_s=_OPEN_S, what="its page is open", log=kept)
            time.sleep(_POLL_S)


def _kill_group(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
