# SPDX-License-Identifier: Apache-2.0
"""`module.toml`: what it means, every error with its place, and what it adds to the farm."""

from __future__ import annotations

from collections.abc import Callable
from ipaddress import ip_address
from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue.files import RULE_WITHOUT_CHECK, UNIT_OF_OTHER_MODULE
from farmd.base.findings.catalogue.revisions import CHANGE_OVERTAKEN
from farmd.config.durations import parse_seconds
from farmd.config.farm import reader
from farmd.config.module import store
from farmd.config.module.reader import parse_module
from farmd.config.module.values import CheckKind, CheckPhase, ModuleAction, ModuleConfig, host_port
from tests.raising import raises_kind
from tests.support.config.module_file import (
    FARM,
    WEB,
    source,
)


def read(text: str) -> ModuleConfig:
    return parse_module(text, Path("/etc/farmd/modules/web/module.toml"))


def test_a_short_module_has_all_that_it_needs() -> None:
    module = read(WEB)

    assert (module.name, module.mode, module.services) == ("web", "farm", ("nginx",))
    assert [(rule.vip, rule.ports, rule.affinity) for rule in module.rules] == [
        (ip_address("192.0.2.100"), range(443, 444), "client-ip")
    ]
    service, http = module.checks
    assert (service.resource, service.fall) == ("service.nginx", 1)
    assert (http.resource, http.phase, http.action) == (
        "http.192.0.2.100-health",
        CheckPhase.RUNNING,
        ModuleAction.RESTART,
    )


@pytest.mark.parametrize(
    ("check", "kind", "phase", "action"),
    [
        ('ping = "192.0.2.254"', CheckKind.PING, "before", "wait"),
        ('interface = "eth0"', CheckKind.INTERFACE, "before", "wait"),
        ('module = "db"', CheckKind.MODULE, "before", "wait"),
        ('address = "192.0.2.1"', CheckKind.ADDRESS, "running", "stopstart"),
        ('dns = "www.example.com@192.0.2.1"', CheckKind.DNS, "running", "restart"),
        ('script = "look"', CheckKind.SCRIPT, "running", "restart"),
        ('tcp = "[2001:db8::1]:80"\naction = "none"', CheckKind.TCP, "running", "none"),
    ],
)
def test_each_kind_of_check_has_its_usual_consequence(check: str, kind: CheckKind, phase: str, action: str) -> None:
    (found,) = read(f"[[check]]\n{check}\n").checks

    assert (found.kind, found.phase, found.action) == (kind, phase, action)


@pytest.mark.parametrize(
    ("text", "line", "column", "cause"),
    [
        ('mod = "farm"', 1, 1, 'unknown table or key "mod"'),
        ('mode = "mirror"', 1, 1, "which directories both nodes"),
        ('mode = "fram"', 1, 8, 'is "fram"'),
        ('boot_delay = "10 parsecs"', 1, 14, "not a duration"),
        ("[[rule]]\nport = 80", 1, 3, "there is a rule but no VIP"),
        ("[[check]]", 1, 3, "does not say what to check"),
        ('[[check]]\ntcp = "a:1"\nhttp = "http://a"', 1, 3, "has tcp and http"),
        ('[[check]]\ntcp = "192.0.2.1"', 2, 7, "not an address and a port"),
        ('[[check]]\nhttp = "ftp://a"', 2, 8, "not a URL"),
        ('[[check]]\nprocess = "("', 2, 11, "not a regular expression"),
        ('[[check]]\nscript = "../x"', 2, 10, "outside of the module"),
        ('[[check]]\ntcp = "a:1"\nstatus = 200', 3, 10, '"status" means nothing for tcp'),
        ('[[check]]\ntcp = "a:1"\naction = "wait"', 3, 10, "does not fit"),
        ('[[check]]\ntcp = "a:1"\n[[check]]\ntcp = "a:1"', 3, 3, "two checks are named"),
        ('failover = "x: if (a.b == down) then jump();"', 1, 12, 'no action "jump"'),
        ('services = ["a b"]', 1, 13, "not the name of a systemd unit"),
        ('services = ["a"]\n[settings.b]\nNice = "5"', 2, 11, '"b" is not a service'),
        ('services = ["a"]\n[settings.a]\n"Nice=" = "5"', 3, 11, "is not a setting of a service"),
    ],
)
def test_an_error_has_its_place(text: str, line: int, column: int, cause: str) -> None:
    with pytest.raises(ConfigError) as caught:
        read(text)

    found = [(one.line, one.column) for one in caught.value.problems if cause in one.cause]
    assert found == [(line, column)], caught.value.problems
    assert all(one.next_step for one in caught.value.problems)


@pytest.mark.parametrize(
    ("text", "unit", "expected"),
    [("10", "s", 10), ("500ms", "ms", 0.5), ("1h30m", "s", 5400), ("1.5h", "s", 5400), ("24h", "h", 86400)],
)
def test_durations(text: str, unit: str, expected: float) -> None:
    assert parse_seconds(text, unit) == expected


@pytest.mark.parametrize("text", ["500ms", "", "-1s", "1 day", "10ss", "99999d", "1e9"])
def test_no_durations_in_seconds(text: str) -> None:
    with pytest.raises(ValueError, match="is "):
        parse_seconds(text)


@pytest.mark.parametrize("text", ["a", "a:0", "a:70000", ":80", "::1:80", "a:x"])
def test_no_places(text: str) -> None:
    with pytest.raises(ValueError, match="not an address and a port"):
        host_port(text)


@pytest.fixture
def farm_toml(tmp_path: Path) -> Path:
    path = tmp_path / "farm.toml"
    path.write_text(FARM + '[node]\nname = "node1"\n')
    return path


def test_a_module_brings_its_vip_its_rules_and_a_group_of_its_own(farm_toml: Path, tmp_path: Path) -> None:
    text = WEB + '[[vip]]\naddress = "192.0.2.101"\n[weights]\nnode1 = 0\n'
    store.add(farm_toml, source(tmp_path, "web", text))
    config = reader.load(farm_toml)

    assert [group.name for group in config.groups] == ["default", "web"]
    assert [(rule.name, str(rule.vip), rule.group) for rule in config.rules] == [
        ("web.443-tcp.1", "192.0.2.100", 1),
        ("web.443-tcp.2", "192.0.2.101", 1),
    ]
    assert config.weights == ({0: 100, 1: 50}, {0: 0, 1: 50})
    assert [module.name for module in config.modules] == ["web"]


def test_a_module_takes_over_the_rule_that_init_wrote(farm_toml: Path, tmp_path: Path) -> None:
    rule = '[[vip]]\naddress = "192.0.2.100"\n[[rule]]\nname = "port-443"\nvip = "192.0.2.100"\nprotocol = "tcp"\n'
    farm_toml.write_text(f"{farm_toml.read_text()}\n{rule}port = 443\n")
    assert [one.name for one in reader.load(farm_toml).rules] == ["port-443"]

    store.add(farm_toml, source(tmp_path, "web", WEB))

    assert [one.name for one in reader.load(farm_toml).rules] == ["web.443-tcp"]


def test_modules_that_do_not_fit_together_are_refused_and_change_nothing(farm_toml: Path, tmp_path: Path) -> None:
    store.add(farm_toml, source(tmp_path, "web", WEB))

    with pytest.raises(ConfigError, match=r'shop.module\.toml: rule "web\.443-tcp" already names'):
        store.add(farm_toml, source(tmp_path, "shop", WEB))

    assert sorted(one.name for one in (tmp_path / "modules").iterdir()) == ["web"]
    assert len(reader.load(farm_toml).modules) == 1


def test_a_service_belongs_to_one_module(farm_toml: Path, tmp_path: Path) -> None:
    """A stop of the second one would reset the clients of the first."""
    store.add(farm_toml, source(tmp_path, "web", 'services = ["cache", "nginx"]'))
    with raises_kind(UNIT_OF_OTHER_MODULE, unit="nginx", other="web"):
        store.add(farm_toml, source(tmp_path, "shop", 'services = ["nginx.service"]'))
    store.add(farm_toml, source(tmp_path, "web", 'services = ["nginx"]'))


def test_a_rule_about_a_check_that_is_missing_is_refused(farm_toml: Path, tmp_path: Path) -> None:
    """A check has the name of its target if it has none of its own, so the rule would never do anything."""
    text = 'failover = "x: if (%s == down) then stop();"\n[[check]]\ntcp = "192.0.2.1:80"\n'
    with raises_kind(RULE_WITHOUT_CHECK, check="tcp.web", suggestion="Its checks are tcp.192.0.2.1-80"):
        store.add(farm_toml, source(tmp_path, "web", text % "tcp.web"))
    for name in ("tcp.192.0.2.1-80", "tcp.?", "custom.queue", "cluster()"):
        store.add(farm_toml, source(tmp_path, "web", text % name))


def test_modules_that_wait_for_each_other_are_refused(farm_toml: Path, tmp_path: Path) -> None:
    store.add(farm_toml, source(tmp_path, "db", '[[check]]\nmodule = "web"\n'))
    store.add(farm_toml, source(tmp_path, "shop", '[[check]]\nmodule = "db"\n'))

    with pytest.raises(ConfigError, match="waits for itself: db waits for web waits for db"):
        store.add(farm_toml, source(tmp_path, "web", '[[check]]\nmodule = "db"\n'))


def test_a_module_that_the_farm_refuses_leaves_nothing_behind(farm_toml: Path, tmp_path: Path) -> None:
    """Else each later change of anything would bring it along."""
    folder = farm_toml.parent / "modules"

    def is_refused(change: Callable[[], object]) -> None:
        with store.undone_if_refused(farm_toml, "web"):
            change()
            raise CHANGE_OVERTAKEN.error()

    with raises_kind(CHANGE_OVERTAKEN) as caught:
        is_refused(lambda: store.add(farm_toml, source(tmp_path, "web", WEB)))
    assert "web is not added; what was refused is in" in caught.value.next_step
    assert not (folder / "web").exists()
    store.add(farm_toml, source(tmp_path, "web", WEB))
    for change in (
        lambda: store.add(farm_toml, source(tmp_path, "web", f"{WEB}# refused\n")),
        lambda: store.remove(farm_toml, "web"),
    ):
        with raises_kind(CHANGE_OVERTAKEN) as caught:
            is_refused(change)
        assert "as it was before" in caught.value.next_step
        assert (folder / "web" / "module.toml").read_text() == WEB
    assert "# refused" in (folder / ".earlier" / "web" / "refused" / "module.toml").read_text()


def test_earlier_versions_of_a_module_are_kept(farm_toml: Path, tmp_path: Path) -> None:
    for number in range(6):
        store.add(farm_toml, source(tmp_path, "web", f"{WEB}# version {number}\n"))
    kept = store.remove(farm_toml, "web")

    versions = {int(one.name): (one / "module.toml").read_text()[-2:-1] for one in kept.parent.iterdir()}
    assert versions == {4: "3", 5: "4", 6: "5"}
    assert reader.load(farm_toml).modules == ()
