# SPDX-License-Identifier: Apache-2.0
"""`module check` says whether a module will run, in whatever form it comes."""

import io
import json
import random
import subprocess
import zipfile
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

import pytest

from farmd.base.errors import ConfigError, FarmError
from farmd.base.findings.catalogue.files import CHECK_HOST
from farmd.config.farm import reader
from farmd.config.module import store
from farmd.config.module.check_targets import target_fault
from farmd.config.module.folder import load_any
from farmd.config.module.review import build_fault, review
from farmd.config.module.scripts import CALLED
from farmd.config.module.source import name_of
from farmd.config.module.values import CheckKind, ModuleCheck
from farmd.config.safekit.package import load_package
from farmd.daemon.modules.standby_readiness import trial_job
from farmd.interfaces.cli.module.install import check
from farmd.interfaces.cli.session import Session
from farmd.modules.checks.kinds import build
from farmd.modules.checks.probe import CheckContext
from farmd.modules.machine import TRANSITIONS, ModuleState
from farmd.modules.takeover import standby
from tests.unit.config.samples import FARM, MODULE, SAVED, USERCONFIG

SCRIPT = "#!/bin/sh\necho ran\n"
WEB = 'services = ["web"]\n'
XML = "conf/userconfig.xml"
GENERIC = '<!DOCTYPE safe><safe><service mode="{}">{}<user/></service></safe>'


def folder_with(path, files):
    for name, content in files.items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


def zipped(files):
    with zipfile.ZipFile(content := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        for name, text in files.items():
            archive.writestr(zipfile.ZipInfo(name), text, zipfile.ZIP_DEFLATED)
    return content.getvalue()


def reviewed(source, **macros):
    """The module, and the warnings."""
    warnings = []
    with store.copied(source, macros, warnings.append) as staged:
        return review(staged, warnings.append), [f"{one.text}. {one.remedy}" for one in warnings]


def with_check(lines):
    return {"module.toml": f"{WEB}[[check]]\n{lines}\n", "bin/ask": SCRIPT}


@pytest.mark.parametrize(
    ("files", "words"),
    [
        (with_check('script = "ask"\narguments = "-u d\'Arc"'), "module.toml:4:13: the arguments .* no closing quot"),
        (with_check('process = "web"\narguments = "*.conf"'), "module.toml:4:13: .* not a regular expression"),
        (with_check('dns = "a.example@192.0.2.1"\ntext = "b.example"'), "cannot be asked: 'b.example'"),
        (with_check('script = "pgrep -x web"'), 'module.toml:3:10: there is no file "pgrep -x web" .* not a command'),
        (with_check('script = "asks"'), 'Name "ask"'),
        (with_check('interface = "eth0 "'), "a space at its start or end"),
        ({"module.toml": 'services = ["web\u200b"]'}, r"U\+200B"),
        ({"module.toml": ""}, "the module is empty"),
        ({"module.toml": f'{WEB}[environment]\n"A=B" = "c"'}, 'the variable "A=B"'),
        ({"module.toml": WEB, "bin/stop_both": "#!/opt/none/sh\n"}, "bin/stop_both: .* interpreter /opt/none/sh"),
        ({"module.toml": WEB, "bin/config": "#!/usr/bin/env -S python1 -u\n"}, "interpreter python1,"),
        ({"module.toml": WEB, "bin/config": "#!/usr/bin/env sh -e\n"}, "interpreter sh -e,"),
        ({"module.toml": WEB, "bin/config": "#!/bin/sh # reload it\n"}, 'first line ends in "# reload it"'),
        ({"module.toml": WEB, "bin/config": SCRIPT + "#" * (701 << 10)}, "more than 700 KiB"),
        (with_check('script = "ask"\ninterval = "1.000 ms"'), '"1.000 ms", not a duration'),
        ({"module.toml": MODULE + "[[rule]]\nport = 8050\n"}, "already names tcp ports 8000-8099"),
        ({"module.toml": 'mode = "mirror"\ndirectories = ["/a", "/a/b"]'}, "/a/b: it is below /a"),
        ({XML: GENERIC.format("mirror", ""), "bin/start_prim.ps1": ""}, "for Windows.* `farmctl module add vm`"),
        ({XML: GENERIC.format("mirror", "")}, "--set DIRECTORY="),
        ({XML: GENERIC.format("farm", '<errd><proc name="" service="yes"/></errd>')}, "--set SERVICES="),
        ({XML: GENERIC.format("farm", '<errd><proc name="a" action="restart_a"/></errd>')}, "restart_services="),
        ({XML: GENERIC.format("farm", '<vhost><virtualhostname name="a"/></vhost>')}, "/etc/hosts. Remove it.$"),
        ({XML: USERCONFIG.replace('ident="web"', 'when="Pre"')}, 'userconfig.xml:12:22: when="Pre" is not known'),
        ({XML: USERCONFIG.replace('"farm"', "\u201cfarm\u201d")}, r"typographic quote U\+201C"),
    ],
    ids=lambda value: value[:30] if isinstance(value, str) else "",
)
def test_what_would_not_run_is_refused_with_its_cause(tmp_path, files, words):
    with pytest.raises(ConfigError, match=words) as caught:
        reviewed(folder_with(tmp_path / "shop", files))

    assert caught.value.subject.startswith(str(tmp_path / "shop"))


@pytest.mark.parametrize(
    ("files", "words"),
    [
        ({"module.toml": WEB, "bin/config": "#!/bin/sh -e\necho it's\n"}, "sh cannot read bin/config: "),
        ({"module.toml": WEB, XML: USERCONFIG}, "module.toml is not read"),
    ],
)
def test_what_is_probably_not_meant_draws_a_warning(tmp_path, files, words):
    _, warnings = reviewed(folder_with(tmp_path / "shop", files))

    assert [one for one in warnings if one.startswith(words)]


def test_reading_a_script_does_not_run_it(tmp_path):
    script = f"#!/usr/bin/env bash\nshopt -s extglob\ntouch {tmp_path}/ran\nls !(a)\n"

    _, warnings = reviewed(folder_with(tmp_path / "shop", {"module.toml": WEB, "bin/config": script}))

    assert (warnings, (tmp_path / "ran").exists()) == ([], False)


@pytest.mark.parametrize(
    "line",
    [
        'tcp = "192.0.2.300:80"',
        'tcp = "192.0.2.1 :80"',
        'tcp = "192.0.2.1/24:80"',
        'tcp = "www..example:80"',
        'tcp = "[2001:db8:::1]:80"',
        'dns = "a.example@192.0.2.1,192.0.2.2"',
        'http = "http://192.0.2.1.1/"',
        'http = "http://192.0.2.1/is it well"',
        'http = "http://192.0.2.1/café"',
    ],
)
def test_a_target_that_nobody_could_answer_is_refused_at_its_line_but_loads_if_it_is_stored(tmp_path, line):
    folder = folder_with(tmp_path / "web", with_check(line))

    with pytest.raises(ConfigError, match=r"module\.toml:3:", check=CHECK_HOST.matches):
        reviewed(folder)

    assert load_any(folder).name == "web"


@pytest.mark.parametrize(
    "host", ["192.0.2.1", "127.1", "[fe80::1%eth0]", "localhost", "_db-1.example.", "café.example"]
)
def test_a_target_may_be_any_address_or_name(host):
    assert target_fault(ModuleCheck(CheckKind.TCP, "x", f"{host}:80"), "module.toml") is None


def test_add_refuses_the_same_but_a_stored_module_still_loads(tmp_path):
    files = with_check('script = "ask"\narguments = "d\'Arc"')
    (tmp_path / "farm.toml").write_text(FARM)
    with pytest.raises(ConfigError, match="no closing quotation"):
        store.add(tmp_path / "farm.toml", folder_with(tmp_path / "new", files))
    folder_with(tmp_path / "modules" / "old", files)

    assert [module.name for module in reader.load(tmp_path / "farm.toml").modules] == ["old"]


@pytest.mark.parametrize(
    ("kind", "target"), [(CheckKind.SCRIPT, "ask"), (CheckKind.PROCESS, "web"), (CheckKind.DNS, "a@192.0.2.1")]
)
def test_a_check_is_refused_if_and_only_if_the_daemon_cannot_build_it(kind, target):
    for value in ("a b", "'", '"a', "a\\", "(", "*", "192.0.2.7", "a{99999999999}", "\0", ""):
        one, probe = ModuleCheck(kind, "x", target, arguments=value, text=value), None
        with suppress(Exception):
            probe = build(one, CheckContext())
        assert (probe is None) == (build_fault(one) is not None), value


def test_each_file_that_never_runs_is_named_with_the_reason(tmp_path):
    files = {
        "module.toml": WEB,
        "bin/prestart": "#!/bin/sh\n# see notes\n. ./helpers\n",
        "bin/helpers": "python3 -c 'import tool'",
        "bin/notes": "No program.",
        **dict.fromkeys(("bin/tool.py", "bin/update", "bin/start_both.sh", "bin/Stop-Both", "bin/start_prim"), SCRIPT),
    }
    said = {one.partition(" ")[0]: one for one in reviewed(folder_with(tmp_path, files))[1]}

    assert said.keys() == {"bin/notes", "bin/start_both.sh", "bin/Stop-Both", "bin/start_prim"}
    assert said["bin/start_both.sh"].endswith("Rename it to start_both")
    assert said["bin/Stop-Both"].endswith("Rename it to stop_both")
    assert "not for mode farm" in said["bin/start_prim"]


def test_scripts_of_a_package_without_user_never_run(tmp_path):
    text = GENERIC.format("farm", '<errd><proc name="a"/></errd>').replace("<user/>", "")

    assert "Add <user/>" in reviewed(folder_with(tmp_path, {XML: text, "bin/start_both": SCRIPT}))[1][0]


def test_the_scripts_that_count_as_called_are_those_that_the_daemon_calls():
    def of(state):
        return {call.name for row in TRANSITIONS if state in (row.source, row.target) for call in row.scripts}

    more = {"prestart", "config", "postconfig"}
    assert {mode: set(names) - more for mode, names in CALLED.items()} == {
        "farm": of(ModuleState.UP),
        "light": of(ModuleState.ALONE),
        "mirror": of(ModuleState.PRIM) | {standby.START, standby.STOP, trial_job.WHOLE_SCRIPT, trial_job.QUERY_SCRIPT},
    }


@pytest.mark.parametrize("how", ["crlf", "cr", "utf-8 with a mark", "notepad's unicode"])
def test_a_script_from_windows_is_converted_and_runs(tmp_path, how):
    folder_with(tmp_path, {"module.toml": WEB, "bin/start_both": SAVED[how](SCRIPT), "bin/request.txt": "GET\r\n"})
    warnings = []
    with store.copied(tmp_path, {}, warnings.append) as staged:
        assert subprocess.run([staged / "bin/start_both"], capture_output=True, check=True).stdout == b"ran\n"
        assert (staged / "bin/request.txt").read_bytes() == b"GET\r\n"

    assert [one.kind.code for one in warnings] == ["script-converted"]
    with pytest.raises(ConfigError, match="so Linux cannot run it"):
        review(tmp_path, warnings.append)  # As after a copy by hand.


PACKAGE = {XML: USERCONFIG, "bin/start_both": SCRIPT}
ZIPS = {
    "shop.safe": {"conf\\": "", "bin\\": "", **{name.replace("/", "\\"): text for name, text in PACKAGE.items()}},
    "shop.ZIP": {f"Shop/{name}": text for name, text in PACKAGE.items()}
    | {"__MACOSX/Shop/conf/._userconfig.xml": "", "Shop/bin/.DS_Store": ""},
    "shop": {f"./a/b/{name}": text for name, text in PACKAGE.items()},
}


@pytest.mark.parametrize("name", ZIPS)
def test_a_zip_of_any_system_is_read_under_any_name(tmp_path, name):
    (tmp_path / name).write_bytes(zipped(ZIPS[name]))
    with store.copied(tmp_path / name, {}, pytest.fail) as staged:
        files = {str(path.relative_to(staged)): path.read_text() for path in staged.rglob("*") if path.is_file()}

    assert (staged.name, files) == ("shop", PACKAGE)


def test_a_zip_with_two_modules_is_refused(tmp_path):
    (tmp_path / "two.zip").write_bytes(zipped({"a/module.toml": WEB, "b/module.toml": WEB}))

    with pytest.raises(ConfigError, match="several modules: a and b"):
        reviewed(tmp_path / "two.zip")


def test_any_damaged_zip_is_read_or_refused(tmp_path):
    whole, chance, refused = zipped(PACKAGE), random.Random(20260101), 0
    for _ in range(150):
        content = bytearray(whole)
        content[-chance.randrange(1, 200)] = chance.choice([0, 1, 12, 14, 0x2F, 0x80, 0xFF])  # Its directory.
        (tmp_path / "shop.safe").write_bytes(content)
        try:
            reviewed(tmp_path / "shop.safe")
        except FarmError:
            refused += 1

    assert 0 < refused < 150


def test_a_modules_file_stands_for_its_folder_but_brings_no_strangers(tmp_path):
    home = folder_with(tmp_path / "shop", {"module.toml": WEB, "bin/start_both": SCRIPT, ".ssh/id": "secret"})
    warnings = []
    with store.copied(home / "module.toml", {}, warnings.append) as staged:
        assert sorted(path.name for path in staged.rglob("*")) == ["bin", "module.toml", "start_both"]

    assert (staged.name, [one.values["names"] for one in warnings]) == ("shop", [".ssh"])
    assert [name_of(Path(one)) for one in (f"a/shop/{XML}", "a/shop.toml")] == ["shop", "shop"]
    with pytest.raises(ConfigError, match=r"/web\.toml:1:1: unknown"):
        reviewed(folder_with(tmp_path, {"web.toml": "x = 1"}) / "web.toml")


def test_a_package_in_windows_1252_is_stored_as_utf8(tmp_path):
    """The earlier release takes each such byte for Latin-1."""
    folder_with(tmp_path, {XML: USERCONFIG.replace("UTF-8", "windows-1252").encode("cp1252")})
    with store.copied(tmp_path, {}, pytest.fail) as staged:
        assert (staged / XML).read_bytes() == USERCONFIG.encode()
    folder_with(tmp_path, {XML: USERCONFIG.encode("cp1252")})

    assert "read as windows-1252" in reviewed(tmp_path)[1][0]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('"farm" boot="on"', '"Farm" boot="ON"'),
        ('"tcp"', '"TCP"'),
        ('"1m"', '"1 min"'),
        ("100.80", "100.80/24"),
        ("127.0.0.1", "localhost"),
        ("<user>", '<rfs mountover="off"/><user>'),
    ],
)
def test_other_spellings_of_a_package_mean_the_same(tmp_path, old, new):
    clean = load_any(folder_with(tmp_path, {XML: USERCONFIG}))

    assert load_any(folder_with(tmp_path, {XML: USERCONFIG.replace(old, new)})) == clean


def test_generic_packages_take_directory_vip_and_port_by_set(tmp_path):
    files = {XML: GENERIC.format("mirror", ""), "bin/start_second": SCRIPT}
    mirror, warnings = reviewed(folder_with(tmp_path / "a", files), DIRECTORY="/srv/a", VIRTUAL_IP="192.0.2.7")
    generic = folder_with(tmp_path / "b", {XML: GENERIC.format("farm", "")})
    farm = reviewed(generic, VIRTUAL_IP="192.0.2.8", PORT="443")[0]

    assert (mirror.pair.directories, mirror.vips, warnings) == (("/srv/a",), (ip_address("192.0.2.7"),), [])
    assert [rule.name for rule in mirror.rules] == ["any-tcp", "any-udp"]
    assert [(str(rule.vip), rule.name) for rule in farm.rules] == [("192.0.2.8", "443-tcp")]
    assert (load_any(generic).vips, load_package(generic).macros) == ((), {})  # As the earlier release reads it.


def test_check_warns_of_what_this_servers_farm_would_refuse(tmp_path, capsys):
    (tmp_path / "farm.toml").write_text(FARM)
    folder_with(tmp_path / "modules" / "first", {"module.toml": WEB})
    source = folder_with(tmp_path / "second", {"module.toml": WEB})
    check(Session(Path("none"), json=True), source, None, tmp_path / "farm.toml")

    (warning,) = json.loads(capsys.readouterr().out)["data"]["warnings"]
    assert "web belongs to module first" in warning["text"]


def test_check_says_where_the_standbys_script_runs(tmp_path, capsys):
    files = {XML: GENERIC.format("mirror", ""), "bin/start_prim": SCRIPT, "bin/start_second": SCRIPT}
    check(Session(Path("none")), folder_with(tmp_path / "db", files), ["DIRECTORY=/srv/db"], tmp_path / "none")

    assert capsys.readouterr().out.endswith("farmd calls start_prim and start_second (on the standby).\n")
