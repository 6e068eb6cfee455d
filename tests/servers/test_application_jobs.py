# SPDX-License-Identifier: Apache-2.0
"""An application's workers, timers, log and one-off commands, on three servers."""

import json
import re
import shlex
from datetime import datetime

import pytest

from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.model.cluster.nodes import Power
from tests.servers.applications import sh
from tests.servers.bytecode import install_on_all
from tests.servers.documents import recipe
from tests.support.proxied_site import PACKAGES

pytestmark = pytest.mark.lab

NODES = ("node1", "node2", "node3")
TIMER_S = 15
FLAGS = "/srv/farm/tasks/home/.cache"
FILES = {
    "farm-app.toml": f"""
name = "tasks"
hosts = ["tasks.example.com"]
environment = {{ COLOUR = "blue" }}
[web]
command = "python3 -m http.server $PORT 2>/dev/null"
[worker.mail]
command = "python3 worker.py"
[timer.sweep]
command = "sh timer.sh"
schedule = "*:*:0/{TIMER_S}"
""",
    "worker.py": """
import signal, time
release = "v1"
stops = []
signal.signal(signal.SIGTERM, lambda *_: stops.append(True))
while not stops:
    print("begin", release)
    time.sleep(4)
    print("end", release)
""",
    "timer.sh": """
echo begin
while [ -e ~/.cache/hold ]; do sleep 0.2; done
echo end
! [ -e ~/.cache/fail ]
""",
}


class Tasks:
    def __init__(self, lab):
        self.lab, self.farm = lab, Farm(lab)

    def run(self, script, node="node1"):
        return self.lab.server(node).run(["sh", "-c", script], timeout=600)

    def on_all(self, script):
        for node in NODES:
            sh(self.lab, node, script)

    def lines(self, process, node="node1"):
        """Return node, time and text of what `process` itself has logged."""
        lines = map(json.loads, sh(self.lab, node, "farmctl --json logs tasks -n 10000").splitlines())
        return [
            (line["node"], datetime.fromisoformat(line["data"]["at"]).timestamp(), line["data"]["text"])
            for line in lines
            if line["data"]["process"] == process and line["data"]["text"].startswith(("begin", "end"))
        ]

    def status(self, node="node1"):
        return json.loads(sh(self.lab, node, "farmctl --json status"))["data"]["applications"][0]

    def owner(self, node="node1"):
        owners = []

        def has_one_owner():
            owners[:] = self.status(node)["workers"]["mail"]
            return len(owners) == 1

        self.farm.wait("the worker runs", has_one_owner, seconds=120)
        return owners[0]

    def wait_timer(self, state, node="node1"):
        """Wait until the timer's last run is in `state`, and return that run."""
        runs = []

        def is_in_state():
            runs.append(self.status(node)["timers"][0]["last"])
            return runs[-1] and runs[-1]["state"] == state

        self.farm.wait(f"the timer's run is {state}", is_in_state, seconds=120)
        return runs[-1]

    def hold_timer(self):
        """Return a run of the timer that goes on until the file `hold` is removed."""
        self.on_all(f"touch {FLAGS}/hold")
        self.farm.wait("the timer's job runs", lambda: self.lines("timer-sweep")[-1][2] == "begin", seconds=120)
        return self.wait_timer("running")

    def wait_problem(self, code, *, is_shown=True, node="node1"):
        def is_as_wanted():
            return (f"[{code}]" in sh(self.lab, node, "farmctl status")) is is_shown

        self.farm.wait(f"{code} is shown: {is_shown}", is_as_wanted, seconds=120)

    def assert_each_job_has_ended_before_the_next(self):
        for process in ("worker-mail", "timer-sweep"):
            lines = self.lines(process)
            assert len(lines) > 1
            assert [text.split()[0] for _, _, text in lines] == (["begin", "end"] * len(lines))[: len(lines)], lines
        starts = [at_s // TIMER_S for _, at_s, text in self.lines("timer-sweep") if text == "begin"]
        assert len(starts) <= starts[-1] - starts[0] + 2


@pytest.fixture(scope="module")
def tasks(module_servers, package):
    tasks = Tasks(lab := module_servers(len(NODES), packages=PACKAGES, debian=(13,)))
    install_on_all(lab, package)
    tasks.on_all("systemctl disable --now nginx")
    sh(lab, "node2", "ln -sf /usr/share/zoneinfo/Asia/Kathmandu /etc/localtime")
    sh(lab, "node1", f"farmctl init --vip {VIP}")
    for node in NODES[1:]:
        sh(lab, node, re.findall(r"farmctl join [\w.:-]+ [\w.:=+/-]+", sh(lab, "node1", "farmctl invite"))[-1])
    for name, text in FILES.items():
        sh(lab, "node1", f"mkdir -p /opt/tasks; printf %s {shlex.quote(text)} >/opt/tasks/{name}")
    sh(lab, "node1", "echo 'pass $word' | farmctl module secret tasks TOKEN")
    done = tasks.run("farmctl deploy /opt/tasks -m first")
    assert done.returncode == 0, done.stderr
    tasks.wait_timer("succeeded")
    return tasks


def test_status_shows_one_application_with_its_release_worker_and_timer(tasks):
    text = sh(tasks.lab, "node2", "farmctl status")
    assert "tasks-jobs" not in text
    assert re.search(rf'release +\d+ "first".*\n +worker mail +on {tasks.owner()}\n +timer sweep .*next', text), text


def test_a_one_off_has_the_user_the_secrets_the_streams_and_its_exit_status(tasks):
    script = """'id -un; pwd; echo "$TOKEN $COLOUR $1"; cat; touch /etc/x; exit 7' sh '$HOME %n;'"""
    done = tasks.run(f"echo typed | farmctl module run tasks -- sh -c {script}", "node3")
    assert done.stdout.splitlines() == ["app-tasks", "/srv/farm/tasks/release", "pass $word blue $HOME %n;", "typed"]
    assert (done.returncode, "Read-only" in done.stderr) == (7, True)
    assert tasks.run("farmctl module run tasks -- sh -c 'kill $$'").returncode == 128 + 15
    in_terminal = "script -qec \"farmctl module run tasks -- sh -c 'test -t 0 && exit 5'\" /dev/null"
    assert tasks.run(in_terminal).returncode == 5
    assert (
        "sleep 987" not in tasks.run("timeout 10 farmctl module run tasks -- sleep 987; ps -u app-tasks -o args").stdout
    )


def test_jobs_finish_at_a_deployment_a_changed_secret_and_a_restart(tasks):
    tasks.hold_timer()
    done = tasks.run("sed -i s/v1/v2/ /opt/tasks/worker.py; farmctl deploy /opt/tasks")
    tasks.on_all(f"rm {FLAGS}/hold")
    assert done.returncode == 0, done.stderr
    assert tasks.lines("worker-mail")[-1][2].endswith("v2")
    for command in ("echo new | farmctl module secret tasks TOKEN", "farmctl module restart tasks --node all"):
        main_pid = "systemctl show --value -p MainPID farm-app-tasks@worker-mail"
        before = sh(tasks.lab, owner := tasks.owner(), main_pid)
        sh(tasks.lab, "node1", command)
        assert sh(tasks.lab, owner, main_pid) not in (before, "0\n")
    tasks.assert_each_job_has_ended_before_the_next()


def test_a_worker_that_ends_after_some_seconds_of_loading_fails_the_deployment(tasks):
    loading = "import time\nwhile time.process_time() < 2: pass\nimport forgotten_library\n"
    script = f"cp -r /opt/tasks /opt/broken; printf '{loading}' >/opt/broken/worker.py; farmctl deploy /opt/broken"
    done = tasks.run(script)
    assert (done.returncode, "forgotten_library" in done.stderr) == (1, True), done.stderr
    count = len(tasks.lines("worker-mail"))
    tasks.farm.wait("the old worker is back", lambda: len(tasks.lines("worker-mail")) > count)


def test_a_drain_moves_the_worker_and_ends_only_after_the_timers_job(tasks):
    node = tasks.hold_timer()["node"]
    sh(tasks.lab, "node1", f"systemd-run --unit drain farmctl drain {node}")
    tasks.farm.wait("the worker has moved", lambda: tasks.owner() != node)
    tasks.farm.wait("the drain waits", lambda: "sweep" in sh(tasks.lab, "node1", "journalctl -u drain"))
    tasks.on_all(f"rm {FLAGS}/hold")
    tasks.farm.wait("the drain has ended", lambda: "drained in" in sh(tasks.lab, "node1", "journalctl -u drain"))
    tasks.farm.wait("the timer has moved", lambda: tasks.wait_timer("succeeded")["node"] != node)
    sh(tasks.lab, "node1", f"farmctl undrain {node}")
    tasks.assert_each_job_has_ended_before_the_next()


def test_a_failed_run_is_a_finding_until_the_next_good_one(tasks):
    tasks.on_all(f"touch {FLAGS}/fail")
    tasks.wait_problem("timer-failed")
    tasks.on_all(f"rm {FLAGS}/fail")
    tasks.wait_problem("timer-failed", is_shown=False)


def test_a_power_cut_is_a_finding_and_does_not_end_the_log(tasks):
    lost = tasks.hold_timer()["node"]
    other = next(node for node in NODES if node != lost)
    sh(tasks.lab, other, "systemd-run --unit follow -p StandardOutput=file:/opt/log farmctl logs tasks -f -n 1")
    tasks.lab.power(lost, Power.CUT)
    tasks.wait_problem("timer-cut-off", node=other)
    tasks.lab.power(lost, Power.ON)
    tasks.on_all(f"rm -f {FLAGS}/hold")
    tasks.wait_problem("timer-cut-off", is_shown=False, node=other)
    tasks.farm.wait("its lines come again", lambda: f"{lost} web" in sh(tasks.lab, other, "cat /opt/log"), seconds=120)
    assert f"{tasks.owner()} worker-mail | begin v2" in sh(tasks.lab, other, "cat /opt/log")


def test_stop_and_start_act_on_the_workers_too(tasks):
    sh(tasks.lab, "node1", "farmctl module stop tasks --node all")
    assert [tasks.run("ps -u app-tasks -o args | grep -c -e worker -e http", node).stdout for node in NODES] == [
        "0\n"
    ] * 3
    sh(tasks.lab, "node1", "farmctl module start tasks --node all")
    assert tasks.owner() in NODES


def test_a_release_mends_a_worker_that_ends_after_each_start(tasks):
    bug = f"s#python3 worker.py#test ! -e {FLAGS}/bug || exit 1; exec python3 worker.py#"
    sh(tasks.lab, "node1", f"cp -r /opt/tasks /opt/buggy; sed -i '{bug}' /opt/buggy/farm-app.toml")
    sh(tasks.lab, "node1", "farmctl deploy /opt/buggy")
    tasks.on_all(f"touch {FLAGS}/bug")
    sh(tasks.lab, tasks.owner(), "systemctl kill --signal=KILL farm-app-tasks@worker-mail")
    tasks.wait_problem("worker-fails")

    sh(tasks.lab, "node1", "farmctl deploy /opt/tasks")
    tasks.wait_problem("worker-fails", is_shown=False)
    assert tasks.owner() in NODES


def test_a_hand_written_timer_runs_and_its_module_is_added_while_another_job_goes_on(tasks):
    unit = "[Service]\nExecStart=/bin/echo cleaned\n"
    tasks.on_all(f"printf {shlex.quote(unit)} >/etc/systemd/system/cleanup.service")
    text = recipe("how-to/single-instance.md", "[[timer]]").replace("03:00", "*:*:0/5")
    sh(tasks.lab, "node1", f"mkdir /opt/nightly; printf %s {shlex.quote(text)} >/opt/nightly/module.toml")
    held = tasks.hold_timer()
    sh(tasks.lab, "node1", "farmctl module add /opt/nightly")  # That restarts farmd on all nodes.
    summary = "timer cleanup of nightly: succeeded"
    tasks.farm.wait("it has run", lambda: summary in tasks.run("farmctl status").stdout, seconds=120)
    assert "cleanup | cleaned" in sh(tasks.lab, "node2", "farmctl logs nightly")
    assert tasks.status()["timers"][0]["last"] == held
    tasks.on_all(f"rm {FLAGS}/hold")
    tasks.wait_timer("succeeded")
