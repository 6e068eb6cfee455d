# SPDX-License-Identifier: Apache-2.0
"""Asks a cluster for one change through farmctl without a terminal, the API, or the console, and reads the outcome."""

import json
import re
import shlex
from typing import NamedTuple
from urllib.parse import urlencode

from farmd.model.changes import CHANGES, plan_path

ADMIN = "ops"


class Outcome(NamedTuple):
    """A plan, or the code of a refusal."""

    ident: str = ""
    steps: tuple = ()
    risks: tuple = ()
    refusal: str = ""


def outcome_of(answer):
    data = answer["data"]
    if answer["kind"] == "Error":
        return Outcome(refusal=data.get("finding") or data["code"])
    plan = data if answer["kind"] == "ChangePlan" else data["plan"]
    risks = tuple((risk["code"], risk["needs"]) for risk in plan["risks"])
    return Outcome(plan["ident"], tuple(step["code"] for step in plan["steps"]), risks)


class Doors:
    """The API and the console are those of node1. Their callers are administrators on a client's machine."""

    def __init__(self, site, folder) -> None:
        self._site, self._cookies = site, str(folder / "cookies")
        self._url = f"https://{site.lab.plan.host('node1').addresses[0].ip}:4807"
        password = json.loads(site.run("node1", f"farmctl --json user add {ADMIN}"))["data"]["password"]
        token = json.loads(site.run("node1", "farmctl --json user token robot --role admin"))["data"]["token"]
        (folder / "token").write_text(f"Authorization: Bearer {token}")
        self._token = f"@{folder / 'token'}"
        self._post("/login", {"name": ADMIN, "password": password})

    def farmctl(self, node, command, *options):
        """The options go before the command's first `--`."""
        words = shlex.split(command)
        end = words.index("--") if "--" in words else len(words)
        argv = ["farmctl", "--json", *words[:end], *options, *words[end:]]
        done = self._site.lab.server(node).run(["env", "-C", "/opt/given", *argv], timeout=120)
        try:
            return outcome_of(json.loads(done.stderr.splitlines()[-1] if done.returncode else done.stdout))
        except (ValueError, LookupError):
            raise AssertionError(f"{argv}: {done.returncode}\n{done.stdout}\n{done.stderr}") from None

    def api(self, node, change, order, consent=None):
        """Without `consent` it asks only for the plan."""
        path, body = CHANGES[change].request(order)
        path = plan_path(path) if consent is None else path
        path = path if node == "node1" else path.replace("/v1/", f"/v1/nodes/{node}/", 1)
        return outcome_of(self.call(CHANGES[change].method, path, body | (consent or {})))

    def call(self, method, path, body=None) -> dict:
        sent = () if body is None else ("--data-binary", json.dumps(body))
        return json.loads(self._curl(path, "-X", method, "-H", self._token, *sent))

    def console(self, node, change, order, agreed_to=""):
        """Sends the form that shows the plan; with `agreed_to`, the ident of a plan, the form that runs it."""
        form = {f"{name}:": json.dumps(value) for name, value in order.items()} | {"node": node}
        page = self._post(f"/order/{change}", form | ({"plan": agreed_to} if agreed_to else {}))
        if refusal := re.search(r'data-finding="([^"]*)"', page):
            return Outcome(refusal=refusal[1])
        ident = re.search(r'name="plan" value="(\w+)"', page)
        assert ident, page
        risks = tuple(re.findall(r'data-code="([^"]+)" data-needs="(\w+)"', page))
        return Outcome(ident[1], tuple(re.findall(r'data-step="([^"]+)"', page)), risks)

    def shows(self, path):
        """Whether the console has a page at `path`."""
        return self._curl(path, "-b", self._cookies, "-o", "/dev/null", "-w", "%{http_code}") == "200"

    def _post(self, path, form):
        jar = ("-b", self._cookies, "-c", self._cookies)
        return self._curl(path, *jar, "-H", "Sec-Fetch-Site: same-origin", "--data-binary", urlencode(form))

    def _curl(self, path, *options):
        done = self._site.lab.exec("client1", ["curl", "-ksS", "--max-time", "90", *options, self._url + path])
        assert done.returncode == 0, done.stderr
        return done.stdout
