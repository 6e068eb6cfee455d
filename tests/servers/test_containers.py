# SPDX-License-Identifier: Apache-2.0
"""Docker Compose under a unit that its user has written. The tests share a cluster, in order."""

import json

import pytest

from farmd.base.errors import FarmError
from farmd.base.findings.catalogue.footprint import CONTAINER_RESTARTS_ITSELF, RESTART_POLICY_REMOVED
from farmd.lab.farm import Farm
from farmd.lab.plan import VIP
from farmd.model.cluster.nodes import Power
from tests.servers import stacks
from tests.servers.database import NODES, PAIR, add_module, form_farm, must, wait_state
from tests.servers.documents import recipe

pytestmark = pytest.mark.lab

IMAGE = """mkdir -p ~/bb/bin; cp /usr/bin/busybox ~/bb/bin/; chroot ~/bb /bin/busybox --install -s /bin
tar -C ~/bb -c . | docker import - bb:1"""
UNIT = """[Unit]
Requires=docker.service
After=docker.service
[Service]
WorkingDirectory=/srv/shop
ExecStart=docker compose up --abort-on-container-exit
ExecStop=docker compose down
ExecStopPost=sh -c 'docker ps -aq --filter label=com.docker.compose.project=shop | xargs -r docker rm --force'
"""
DETACHED_UNIT = """[Service]
Type=oneshot
RemainAfterExit=yes
WorkingDirectory=/srv/blog
ExecStart=docker compose up -d
ExecStop=docker compose down
"""
PORT = 8091
OPTIONS = f"--service shop --port {PORT}/tcp"


def sh(lab, node, script):
    return must(lab, node, "bash", "-ec", script)


def write_stack(lab, *volumes, **keys):
    command = ["sh", "-c", "mkdir -p /data; echo up >/data/index.html; exec httpd -f -h /data"]
    web = {"image": "bb:1", "init": True, "ports": [f"{PORT}:80"], "volumes": volumes, "command": command}
    bound = {"driver_opts": {"type": "none", "o": "bind", "device": "/srv/shop/bound"}}
    stack = {"services": {"web": web | keys}, "volumes": {"data": {}, "bound": bound}}
    lab.server("node1").path("/srv/shop/compose.yaml").write_text(json.dumps(stack))


def start_stack(lab, *volumes, **keys):
    write_stack(lab, *volumes, **keys)
    sh(lab, "node1", "systemctl restart shop")
    page = ["curl", "-sf", f"127.0.0.1:{PORT}"]
    Farm(lab).wait("the stack answers", lambda: lab.server("node1").run(page).returncode == 0, seconds=120)


def farmctl(lab, words):
    done = lab.server("node1").run(["farmctl", *words.split()])
    return done.returncode, " ".join((done.stdout + done.stderr).split())


def container_problems(lab):
    problems = lab.api("node1").status().data["problems"]
    return [
        ("data-risk" if problem.get("is_data_risk") else problem["severity"], problem["text"])
        for problem in problems
        if problem["code"].startswith("container")
    ]


@pytest.fixture(scope="module")
def lab(module_servers, package):
    lab = module_servers(len(NODES), clients=1, packages=stacks.PACKAGES, debian=(13,), containers="docker")
    for node in NODES:
        sh(lab, node, f"systemctl disable --now postgresql haproxy; {IMAGE}")
    for node in PAIR:
        lab.server(node).path("/etc/systemd/system/shop.service").write_text(UNIT)
        sh(lab, node, "mkdir -p /srv/shop/bound /srv/uploads; systemctl daemon-reload")
    sh(lab, "node1", "docker run -d --name stranger --restart always --init -v strangers:/data bb:1 sleep 9999")
    form_farm(lab, package)
    return lab


def test_module_add_names_each_writable_mount_outside_the_mirror(lab):
    harmless = ("/srv/uploads:/seen:ro", "/etc/hostname:/etc/host", "/var/run/docker.sock:/engine", "bound:/bound")
    start_stack(lab, "data:/data", "/nameless", "/srv/uploads:/uploads", *harmless)

    status, text = farmctl(lab, f"module add mirror --name shop --vip {VIP} --with node2 --yes {OPTIONS}")

    assert status != 0
    assert "the volume shop_data (/data in shop-web-1)" in text
    assert "--directory /srv/shop --directory /srv/uploads" in text
    assert (text.count(" in shop-web-1)"), "stranger" in text) == (3, False), text
    assert lab.api("node1").modules().data["modules"] == []


def test_a_module_from_files_is_refused_too(lab):
    module = 'mode = "mirror"\nnodes = ["node1", "node2"]\ndirectories = ["/srv/shop"]\nservices = ["shop"]\n'
    sh(lab, "node1", f"mkdir -p /opt/shop; echo '{module}' >/opt/shop/module.toml")

    status, text = farmctl(lab, "module add /opt/shop --yes")

    assert (bool(status), "the volume shop_data" in text) == (True, True), text
    assert not lab.server("node1").path("/etc/farmd/modules/shop").exists()


def test_a_restart_policy_is_refused_by_template_from_files_and_by_the_api(lab):
    start_stack(lab, "bound:/data", restart="unless-stopped")

    for words in (f"mirror --name shop --vip {VIP} --with node2 {OPTIONS}", "/opt/shop"):
        status, text = farmctl(lab, f"--json module add {words} --yes")
        assert (bool(status), CONTAINER_RESTARTS_ITSELF.code in text, "shop-web-1" in text) == (True,) * 3, text
    module = lab.server("node1").path("/opt/shop/module.toml").read_text()
    with pytest.raises(FarmError) as refusal:
        lab.api("node1").change_configuration(module="shop", module_toml=module, yes=True)
    assert CONTAINER_RESTARTS_ITSELF.matches(refusal.value), refusal.value


def test_a_volume_that_was_moved_as_the_guide_says_follows_a_switchover(lab):
    start_stack(lab, "data:/data")
    sh(lab, "node1", "docker exec shop-web-1 sh -c 'echo order >/data/order'")
    moving = recipe("reference/stacks.md", "volume inspect").replace("store", "shop").replace("podman", "docker")
    sh(lab, "node1", moving)
    start_stack(lab, "./data:/data", "bound:/bound")
    add_module(lab, "mirror", "shop", OPTIONS)

    must(lab, "node1", "farmctl", "module", "drill", "shop", "--yes")

    assert lab.exec("client1", ["curl", "-sf", f"http://{VIP}:{PORT}/order"]).stdout == "order\n"
    assert container_problems(lab) == []


@pytest.mark.parametrize(
    ("volumes", "severity", "place"),
    [(["data:/data"], "error", "the volume shop_data"), ([], "data-risk", "/data/index.html in shop-web-1")],
)
def test_a_module_whose_container_keeps_data_elsewhere_has_a_finding_and_passes_no_drill(lab, volumes, severity, place):
    def is_reported():
        return [(level, place in text) for level, text in container_problems(lab)] == [(severity, True)]

    write_stack(lab, *volumes)
    must(lab, "node1", "farmctl", "module", "restart", "shop")
    Farm(lab).wait(f"status names {place}", is_reported, seconds=180)

    status, text = farmctl(lab, "module drill shop --yes")
    assert (bool(status), place in text) == (True, True), text
    if severity == "error":
        for command in ("switchover shop", "drain node1", "status --check"):
            status, text = farmctl(lab, command)
            assert (bool(status), place in text) == (True, True), text


def test_a_path_in_a_container_can_be_declared_local(lab):
    write_stack(lab, "data:/data")
    sh(lab, "node1", """sed -i '1i local = ["/data"]' /etc/farmd/modules/shop/module.toml; farmctl apply""")
    must(lab, "node1", "farmctl", "module", "restart", "shop")
    must(lab, "node1", "farmctl", "status", "--wait")

    must(lab, "node1", "farmctl", "module", "drill", "shop", "--yes")

    assert container_problems(lab) == []


def test_an_image_that_the_standby_lacks_is_named(lab):
    def is_named():
        problems = lab.api("node1").status().data["problems"]
        return any(problem["code"] == "image-missing" and "bb:1" in problem["text"] for problem in problems)

    sh(lab, "node2", "docker rmi bb:1")
    Farm(lab).wait("status names the image", is_named, seconds=120)

    sh(lab, "node2", IMAGE.splitlines()[-1])
    Farm(lab).wait("status is content", lambda: not is_named(), seconds=120)


def test_a_restart_policy_that_comes_later_is_reported_and_starts_nothing_on_a_standby(lab):
    def policies(node):
        inspect = "docker inspect -f '{{.Name}}={{.HostConfig.RestartPolicy.Name}}' $(docker ps -aq)"
        return set(sh(lab, node, inspect).split())

    def is_reported():
        return any(map(RESTART_POLICY_REMOVED.matches, lab.api("node1").status().data["problems"]))

    write_stack(lab, "./data:/data", restart="always")
    must(lab, "node1", "farmctl", "module", "restart", "shop")
    Farm(lab).wait("status names the policy", is_reported, seconds=120)
    assert policies("node1") == {"/shop-web-1=no", "/stranger=always"}

    # As an earlier release has left it on a former primary.
    sh(lab, "node2", "docker run -d --name left --restart always --init -l com.docker.compose.project=shop "
       "-l com.docker.compose.project.working_dir=/srv/shop bb:1 sleep 9999; sync")  # fmt: skip
    lab.power("node2", Power.CUT)
    lab.power("node2", Power.ON)
    Farm(lab).wait("the standby has no policy", lambda: policies("node2") == {"/left=no"}, seconds=120)
    assert stacks.containers(lab, "node2") == []
    assert lab.exec("client1", ["curl", "-sf", f"http://{VIP}:{PORT}/order"]).stdout == "order\n"
    sh(lab, "node2", "docker rm left")
    wait_state(lab, "node2", "SECOND (Ready)", 240, "shop")

    write_stack(lab, "./data:/data")
    must(lab, "node1", "farmctl", "module", "restart", "shop")
    Farm(lab).wait("status is content", lambda: not is_reported(), seconds=120)
    must(lab, "node1", "farmctl", "status", "--wait")


def test_no_container_outlives_a_takeover(lab):
    lab.link_down("node1")
    wait_state(lab, "node2", "ALONE (Ready)", 240, "shop")
    lab.link_up("node1")
    wait_state(lab, "node1", "SECOND (Ready)", 240, "shop")

    assert stacks.containers(lab, "node1") == ["stranger"]


def test_a_deployment_replaces_the_containers_that_a_oneshot_unit_has_started(lab):
    def blog(text):
        command = ["sh", "-c", f"echo {text} >index.html; exec httpd -f"]
        web = {"image": "bb:1", "init": True, "ports": ["8092:80"], "command": command}
        return {"compose.yaml": json.dumps({"services": {"web": web}})}

    for node in NODES:
        stacks.write(lab, blog("old"), "/srv/blog", node)
        stacks.write(lab, {"blog.service": DETACHED_UNIT}, "/etc/systemd/system", node)
        sh(lab, node, "systemctl daemon-reload")
    module = f"""services = ["blog"]
vip = [{{address = "{VIP}"}}]
rule = [{{port = 8092}}]
check = [{{http = "http://{VIP}:8092/"}}]
shared = [{{path = "/srv/blog"}}]
"""
    stacks.write(lab, {"blog/module.toml": module, "release/compose.yaml": blog("new")["compose.yaml"]}, "/opt")
    stacks.ctl(lab, "node1", "module add /opt/blog --yes")
    stacks.ctl(lab, "node1", "sync /srv/blog --accept overwrite")
    for node in NODES:
        wait_state(lab, node, "UP (Ready)", 120, "blog")

    stacks.ctl(lab, "node1", "deploy /opt/release --to /srv/blog")

    assert [stacks.page(lab, address=f"10.77.0.1{number}", port=8092) for number in (1, 2, 3)] == ["new\n"] * 3
