# SPDX-License-Identifier: Apache-2.0
"""A lab as its administrator watches it: by Prometheus with the shipped rules, by `top`, and in the console."""

import json
import math
import re
import sys
import time
from contextlib import contextmanager
from html import unescape

from farmd.base.manual import manual
from farmd.lab.farm import Farm
from tests.metrics.running import FILES, prometheus_with

PASSWORD = "only for this lab"
_VARIABLES = {"$job": ".*", "$farm": ".*", "$member": ".*", "$service": ".*", "$__rate_interval": "40s"}
_EVALUATIONS_S = 10


def dashboard_queries():
    """Each query of the dashboard as Grafana would send it, by a name."""
    board = json.loads((FILES / "farm-overview.json").read_text())
    panels = [one for top in board["panels"] for one in top.get("panels", [top])]
    found = {f"{one['title']} {target['refId']}": target["expr"] for one in panels for target in one["targets"]}
    found |= {one["name"]: one["expr"] for one in board["annotations"]["list"]}
    for one in board["templating"]["list"][1:]:
        found[one["name"]] = re.sub(r"label_values\((.*), (\w+)\)", r"group by (\2) (\1)", one["query"])
    return {name: re.sub(r"\$\w+", lambda one: _VARIABLES[one[0]], query) for name, query in found.items()}


def must(lab, host, *argv):
    if argv[0] == "farmctl" and not lab.plan.servers:
        argv = (sys.executable, "-m", "farmd.interfaces.cli", *argv[1:])
    done = lab.exec(host, argv, timeout=240)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@contextmanager
def dropping(lab, match, *nodes):
    """A firewall on these nodes drops what comes from the network and fits `match`."""
    rules = "add table inet shut; add chain inet shut in { type filter hook input priority 0; }"
    for node in nodes:
        must(lab, node, "nft", f"{rules}; add rule inet shut in iifname eth0 {match} drop")
    try:
        yield
    finally:
        for node in nodes:
            must(lab, node, "nft", "delete table inet shut")


@contextmanager
def monitored(lab, folder, node="node1"):
    """Set monitoring up as the manual says. The administrator works on `node`."""
    config = must(lab, node, "farmctl", "cluster", "metrics", "on")
    with prometheus_with(folder, config, len(lab.plan.members), lab.plan.host("client1").namespace) as server:
        lab.api(node).set_user("viewer", role="monitor", password=PASSWORD)
        yield Monitored(lab, server, node)


class Monitored:
    def __init__(self, lab, prometheus, node):
        self.lab = lab
        self.farm = Farm(lab)
        self.prometheus = prometheus
        self.node = node
        self.began_s = time.time()
        self._calm_s = self.began_s

    def farmctl(self, *words):
        return must(self.lab, self.node, "farmctl", *words)

    def console(self):
        """The text of the overview, without its events."""
        site = f"https://{self.lab.plan.host(self.node).addresses[0].ip}:4807"
        form = ["-H", f"Origin: {site}", "-d", "name=viewer", "--data-urlencode", f"password={PASSWORD}"]
        page = must(self.lab, "client1", "curl", "-fsSkL", "--noproxy", "*", "-b", "", *form, f"{site}/login")
        return " ".join(unescape(re.sub("<[^>]*>", " ", page.partition("<!--live chart")[0])).split())

    def evaluated(self, expression):
        """Wait until the rules have seen `expression` hold."""
        self.farm.wait(expression, lambda: bool(self.prometheus.query(expression)), seconds=200)

    def wait_calm(self):
        """Wait until nothing is wrong, and no alert is even pending."""
        self.farmctl("status", "--wait", "200")
        self.evaluated(f"min(timestamp(farm_healthy)) > {time.time()} and min(farm_healthy) == 1 and absent(ALERTS)")
        self._calm_s = math.ceil(time.time())

    def fired(self):
        """The labels of each alert that has fired since the cluster was calm."""
        return [one["metric"] for one in self.prometheus.since(self._calm_s, 'ALERTS{alertstate="firing"}')]

    def alert(self, name):
        """Wait until this alert fires, and return it. No other may have fired, or be on its way."""
        self.evaluated('ALERTS{alertstate="firing"}')
        self.farm.wait("no other is pending", lambda: len(self.prometheus.alerts()) == 1, seconds=_EVALUATIONS_S)
        self.farm.wait("it is recorded", lambda: bool(self.fired()))
        assert [one["alertname"] for one in self.fired()] == [name]
        (alert,) = self.prometheus.alerts()
        page = alert["annotations"]["runbook_url"].partition("/user/farmd/")[2]
        assert (manual() / page).with_suffix(".md").is_file()
        assert page != "reference/findings.html"
        return alert["labels"] | alert["annotations"]

    def leads_to(self, name, code, nodes, console_says):
        """The one alert, `top` and the console each name the nodes and the cause."""
        alert = self.alert(name)
        assert (alert["code"], alert["member"]) == (code, nodes)
        self.farm.wait("top says so", lambda: f"{code} on {nodes}:" in self.farmctl("top").splitlines()[1])
        self.farm.wait("the console says so", lambda: bool(re.search(console_says, self.console())))
        return alert

    def stays_quiet(self, code):
        """Once the rules know of this planned state, no alert is on its way but the reminders after a long time."""
        self.evaluated(f'farm:cause{{impact="planned", code="{code}"}}')
        self.evaluated('absent(ALERTS{alertname!~"FarmDrainForgotten|FarmNodeNotServing"})')
        assert self.fired() == []
