# SPDX-License-Identifier: Apache-2.0
"""The rules that a reader cannot check by eye: who imports whom, what is unused, what a text may say."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import fields
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from farmd.config.farm.values import ApplicationsConfig, ClusterConfig, FarmConfig
from farmd.control.operations.kinds import KINDS
from tests import diagrams
from tests.unit.sources import NODES, PACKAGE, ROOT, TREES, dotted_name

LAYERS = {
    "model": "",
    "base": "* findings",
    "config": "",
    "client": "",
    "host": "",
    "cluster": "protocol balancing filter blocking engine trace node_tls",
    "status": "traffic diagnosis stories metrics",
    "metrics": "",
    "modules": "apps compose libvirt checks proxy *",
    "control": "access revisions joining install operations",
    "files": "copying shared_paths upload_folders",
    "registers": "",
    "mirror": "protocol connection datapath activitylog resync sandbox node *",
    "lab": "",
    "interfaces": "doctor console web cli",
    "daemon": "policy runtime api changes network mirrors membership modules planned_work reports accounts *",
}
"""What is at the top of `farmd/`, and in each package its parts, from the ground up. `*` is the rest of a package.

Each imports only what stands before it. `client` and `metrics` are single files.
"""
ORDER = [top if part == "*" else f"{top}.{part}" for top, parts in LAYERS.items() for part in parts.split() or ["*"]]
PURE = ("cluster.protocol", "cluster.balancing", "mirror.protocol", "status.traffic", "control.access")
"""These import no layer above `config`, so that a simulator can drive them."""

UNCALLED = {
    "check_invariants": "the simulators look into the shipped core with it",
    "use_stored_methods": "farmd.pth calls it when Python starts on a server",
}
"""Public functions without a caller in the product, and why they are there."""

ONLY_IN = {"tomllib": "farmd/config/toml_text.py", "uvicorn": "farmd/base/net/httpd.py"}
"""Libraries that only one module may import: there is one reader of configuration, and one HTTP server."""
ONLY_CALLED_IN = {
    "CDLL(": "farmd/base/libc.py",
    "SSLContext(": "farmd/base/net/tls.py",
    "HTTPConnection(": "farmd/base/net/blocking_http.py",
    "socket.AF_PACKET": "farmd/base/net/packet_socket.py",
    ".isoformat(": "farmd/base/clock.py",
}
"""The same for calls: there is one way to libc, to TLS settings, to blocking HTTP, to frames, and to write a moment."""

TABLE = "TRANSITIONS"
"""How the name of a state machine's table ends. Tests hold the code to it, so the product need not read it."""

HEAVY = {
    "prometheus_client",
    "pyroute2",
    "scapy",
    "pydantic",
    "cryptography",
    "starlette",
    "uvicorn",
    "hypothesis",
}
LIGHT_MODULES = [
    "farmd.interfaces.cli.main",
    "farmd.config.farm.reader",
    "farmd.host.vips.setup",
    "farmd.host.net.sockets",
    "farmd.host.frames.gateway",
]
"""Modules that must import quickly: nothing of HEAVY at import time."""
CATALOGUE_FILES_AT_START = {"farmd.interfaces.cli.report.status": 8, "farmd.cluster.engine.process": 12}
"""How many files of the catalogue these may import. Import a kind that is seldom needed where it is used."""
ONLY_IF_CONFIGURED = (
    "daemon.membership.tiebreaker",
    "daemon.modules.agents",
    "daemon.modules.on_mirrors.pair",
    "daemon.modules.standby_readiness.trial",
    "daemon.network.bgp",
    "mirror.datapath.removal",
    "modules.compose.runner",
)
SPDX = {
    ".py": "# SPDX-License-Identifier: Apache-2.0",
    ".c": "// SPDX-License-Identifier:",
    ".h": "// SPDX-License-Identifier:",
    "Makefile": "# SPDX-License-Identifier: Apache-2.0",
    ".toml": "# SPDX-License-Identifier: Apache-2.0",
}
FORBIDDEN = {
    "unfinished work": re.compile(r"\b(TO" r"DO|FIX" r"ME|XXX|HACK)\b"),
    "a path of one machine": re.compile(r"(?<![\w.])/(work|root|home/\w+)/"),
    "the host of a package index": re.compile(r"\b(pypi\.org|pythonhosted|index-url)\b"),
    "a text that is not in the repository": re.compile(r"\b(DESIGN(\.md| \d)|design text)\b|\.\./shared/"),
    "a test that is switched off": re.compile(r"pytest\.(skip|importorskip|xfail|mark\.(skip|skipif|xfail))\b"),
}


def _files() -> list[Path]:
    """Every text file of the project, as git sees it; without git, as the folder has it."""
    listed = subprocess.run(
        ["git", "-c", f"safe.directory={ROOT}", "ls-files", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    if listed.returncode == 0:
        found = [ROOT / line for line in listed.stdout.splitlines()]
    else:
        found = [
            Path(folder) / name
            for folder, folders, names in os.walk(ROOT)
            if not folders.__setitem__(
                slice(None), [each for each in folders if not each.startswith((".venv", ".git"))]
            )
            for name in names
        ]
    return [path for path in found if path.is_file() and path.suffix not in {".so", ".o", ".pyc", ".png"}]


FILES = _files()


def _package(module: str) -> str | None:
    """`host` for `farmd.host.vips.setup`, `mirror.node` for `farmd.mirror.node.agent`; None outside of ORDER."""
    parts = module.split(".")
    if parts[0] != "farmd":
        return None
    return next((name for name in (".".join(parts[1:3]), ".".join(parts[1:2])) if name in ORDER), None)


def _imports(path: Path) -> Iterator[tuple[str, int]]:
    """Every module that is imported anywhere in a file, and the line."""
    for node in NODES[path]:
        if isinstance(node, ast.Import):
            yield from ((alias.name, node.lineno) for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and node.level == 0:
            # `from farmd import net` names the package among the names.
            yield from ((f"{node.module}.{alias.name}", node.lineno) for alias in node.names)


def _module(path: Path) -> str:
    return ".".join(path.relative_to(ROOT).with_suffix("").parts)


def _shown(path: Path) -> str:
    return str(path.relative_to(ROOT))


def test_packages_import_only_their_lower_layers() -> None:
    wrong = []
    for path in PACKAGE:
        if (here := _package(_module(path))) is None:
            continue
        lower = ORDER[: ORDER.index("config" if here in PURE else here) + 1]
        if here.startswith("daemon"):  # The interfaces and the lab are its clients.
            lower = [name for name in lower if not name.startswith(("interfaces", "lab"))]
        for module, line in _imports(path):
            if _package(module) not in (None, here, *lower):
                wrong.append(f"{_shown(path)}:{line}: {here} imports {module}")

    assert wrong == []


def test_the_top_has_few_packages() -> None:
    packages = {
        path.parent.name for path in PACKAGE if path.name == "__init__.py" and path.parents[1] == ROOT / "farmd"
    }

    assert packages <= LAYERS.keys()
    assert len(packages) <= 14


def test_no_import_leads_back_to_its_module() -> None:
    """Imports in functions and under TYPE_CHECKING count, too."""
    paths = {_module(path): path for path in PACKAGE}
    graph = {
        module: {name if name in paths else name.rpartition(".")[0] for name, _ in _imports(path)} & paths.keys()
        for module, path in paths.items()
    }

    TopologicalSorter(graph).prepare()  # Its error names the circle.


@pytest.mark.parametrize("library", ONLY_IN)
def test_only_one_module_imports(library: str) -> None:
    users = {_shown(path) for path in PACKAGE for module, _ in _imports(path) if module.split(".")[0] == library}

    assert users == {ONLY_IN[library]}


def test_the_cluster_and_its_applications_are_apart_in_the_configuration() -> None:
    cluster, applications, both = (
        {field.name for field in fields(each)} for each in (ClusterConfig, ApplicationsConfig, FarmConfig)
    )

    assert cluster >= {"members", "voters", "timing", "delivery", "interfaces"}
    assert applications >= {"modules", "vips", "rules", "groups"}
    assert not cluster & applications
    assert both == cluster | applications


def test_every_package_is_in_the_plan() -> None:
    modules = {_module(path) for path in PACKAGE}

    assert {module for module in modules if _package(module) is None and not module.endswith("__init__")} == set()
    assert set(ORDER) - {_package(module) for module in modules} == set()


def _types(path: Path) -> Iterator[tuple[str, int]]:
    """The classes and type aliases of a file, with their lines. An alias is a global that is named like a class."""
    yield from ((node.name, node.lineno) for node in NODES[path] if isinstance(node, ast.ClassDef))
    for node in TREES[path].body:
        if isinstance(node, ast.Assign | ast.AnnAssign) and "TypeVar(" not in ast.unparse(node):
            yield from ((name, node.lineno) for name in _made_by(node) if re.match(r"_?[A-Z]\w*[a-z]", name))


def test_names_of_classes_and_type_aliases_are_unique() -> None:
    """A search for a name, or a line of a stack trace, leads to one type."""
    homes: dict[str, list[str]] = {}
    for path in PACKAGE:
        for name, line in _types(path):
            homes.setdefault(name, []).append(f"{_shown(path)}:{line}")

    assert homes.keys() >= {"FarmConfig", "NodeId", "MakeFiles"}, "the search finds each kind of type"
    assert {name: places for name, places in homes.items() if len(places) > 1} == {}


def _functions(path: Path) -> Iterator[tuple[ast.ClassDef | None, ast.FunctionDef | ast.AsyncFunctionDef]]:
    """Functions of a module, and methods with their class."""
    classes = [node for node in NODES[path] if isinstance(node, ast.ClassDef)]
    for holder, body in ((None, TREES[path].body), *((each, each.body) for each in classes)):
        for node in body:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                yield holder, node


@cache
def _used_in_the_product() -> set[str]:
    """Every name that the package reads, also in annotations that are text."""
    return {
        node.id if isinstance(node, ast.Name) else node.attr
        for path in PACKAGE
        for node in NODES[path]
        if isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Load)
    }


@cache
def _read_elsewhere() -> set[tuple[str, str]]:
    """(module, name) of all that one module reads of another: by `from module import name`, or as `module.name`."""
    found = set()
    for path in PACKAGE:
        imports = [node for node in NODES[path] if isinstance(node, ast.ImportFrom)]
        found |= {(str(node.module).rpartition(".")[2], name.name) for node in imports for name in node.names}
        called = {name.asname: name.name for node in imports for name in node.names if name.asname}
        found |= {
            (called.get(node.value.id, node.value.id), node.attr)
            for node in NODES[path]
            if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name)
        }
    return found


def _is_called(path: Path, function: str) -> bool:
    """Whether the product reads this function of the module at `path`, and not just another one of the same name."""
    here = any(isinstance(node, ast.Name) and node.id == function for node in NODES[path])
    return here or (path.stem, function) in _read_elsewhere()


def test_every_public_function_has_a_caller_in_the_product() -> None:
    """What only tests call lives in `tests/`. The lab is a tool of theirs."""
    used = _used_in_the_product()
    # Their methods are called by libraries.
    foreign = {"asyncio.Protocol", "H11Protocol", "logging.Handler", "TyperArgument"}
    unused = [
        f"{_shown(path)}:{function.lineno} {function.name}"
        for path in PACKAGE
        if not path.is_relative_to(ROOT / "farmd/lab")
        for holder, function in _functions(path)
        if not function.name.startswith("_") and function.name not in UNCALLED
        if not (_is_called(path, function.name) if holder is None else function.name in used)
        if not function.decorator_list or holder is not None
        if holder is None or not foreign & {ast.unparse(base) for base in holder.bases}
    ]

    assert unused == []


def test_the_product_uses_every_class_and_constant_that_it_has() -> None:
    used = _used_in_the_product() | {place.partition(":")[2] or "KIND" for place in KINDS.values()}
    unused = [
        f"{_shown(path)}:{node.lineno} {name}"
        for path in PACKAGE
        if not path.is_relative_to(ROOT / "farmd/lab")
        for node in TREES[path].body
        for name in _made_by(node)
        if name not in used and not name.startswith("_") and not name.endswith(TABLE)
    ]

    assert unused == []


def _made_by(node: ast.stmt) -> list[str]:
    """The names of classes and constants that a line of a module makes."""
    if isinstance(node, ast.ClassDef):
        return [node.name]
    targets = node.targets if isinstance(node, ast.Assign) else [node.target] if isinstance(node, ast.AnnAssign) else []
    return [name.id for target in targets for name in ast.walk(target) if isinstance(name, ast.Name)]


@pytest.mark.parametrize("module", [name for name in LIGHT_MODULES if (ROOT / f"{name.replace('.', '/')}.py").exists()])
def test_light_modules_import_nothing_heavy(module: str) -> None:
    code = f"import {module}, sys; print(*sorted({{name.split('.')[0] for name in sys.modules}}))"
    loaded = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)

    assert HEAVY & set(loaded.stdout.split()) == set()


def test_the_daemon_imports_no_feature_before_the_configuration_asks_for_it() -> None:
    code = "import farmd.daemon.main, sys; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)

    assert "farmd.daemon.local_farm" in loaded.stdout.split()
    assert [name for name in ONLY_IF_CONFIGURED if f"farmd.{name}" in loaded.stdout.split()] == []
    assert all((ROOT / f"farmd/{name.replace('.', '/')}.py").exists() for name in ONLY_IF_CONFIGURED)


@pytest.mark.parametrize("module", CATALOGUE_FILES_AT_START)
def test_a_start_loads_only_a_part_of_the_catalogue(module: str) -> None:
    code = f"import {module}, sys; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    files = [name for name in loaded.stdout.split() if name.startswith("farmd.base.findings.catalogue.")]

    assert 0 < len(files) <= CATALOGUE_FILES_AT_START[module], files


def _error_classes() -> set[str]:
    """FarmError and what derives from it. A ConfigError is made of problems, each with its line and column."""
    classes = [node for nodes in NODES.values() for node in nodes if isinstance(node, ast.ClassDef)]
    bases = {node.name: {dotted_name(base).rpartition(".")[2] for base in node.bases} for node in classes}
    found = {"FarmError"}
    while more := {name for name in bases if bases[name] & found} - found:
        found |= more
    return found - {"ConfigError"}


def _bare_errors(nodes: list[ast.AST], makers: set[str]) -> list[int]:
    """The lines that call one of `makers` with subject, cause and next step."""
    return [
        node.lineno
        for node in nodes
        if isinstance(node, ast.Call) and dotted_name(node.func).rpartition(".")[2] in makers
        if len(node.args) + len(node.keywords) >= 3 or any(isinstance(one, ast.Starred) for one in node.args)
    ]


def test_every_error_above_the_catalogue_comes_from_it() -> None:
    """Raise `KIND.error(...)`, which has a code. To pass an error on in other words, use `reworded`."""
    makers = _error_classes() | {"error_of"}
    below = (ROOT / "farmd/base", ROOT / "farmd/model")
    bare = [
        f"{_shown(path)}:{line}"
        for path in PACKAGE
        if not any(map(path.is_relative_to, below))
        for line in _bare_errors(NODES[path], makers)
    ]
    samples = ast.parse("errors.AnswerLost(a, b, next_step=c)\nRefused(*parts)\nKIND.error(a=1, b=2, c=3)")

    assert sorted(_bare_errors(list(ast.walk(samples)), makers)) == [1, 2], "the search finds each kind of call"
    assert bare == []


def test_no_file_imports_from_a_test_file() -> None:
    """Shared helpers live in `tests/support/`, or in a module beside their tests whose name is not `test_*`."""
    wrong = []
    for path, text in _texts().items():
        for statement in re.findall(r"(?m)^ *(?:from|import) (?:tests\b|\.)[^(#\n]*(?:\([^)]*\))?", text):
            if path.suffix == ".py" and re.search(r"\btest_", statement):
                wrong.append(f"{_shown(path)}: {statement}")

    assert wrong == []


def test_every_source_file_names_its_licence_first() -> None:
    wrong = []
    for path in FILES:
        expected = SPDX.get(path.suffix) or SPDX.get(path.name)
        if expected is None or path.name == "pyproject.toml":
            continue
        first = next((line for line in path.read_text().splitlines() if not line.startswith("#!")), "")
        if first and not first.startswith(expected):
            wrong.append(_shown(path))

    assert wrong == []


def test_kernel_code_may_be_loaded() -> None:
    """The kernel gives its GPL-only helpers to nobody else."""
    sources = [path for path in FILES if path.parent == ROOT / "ebpf" and path.suffix in {".c", ".h"}]
    expected = "// SPDX-License-Identifier: (GPL-2.0-only OR BSD-2-Clause)"

    assert [_shown(path) for path in sources if not path.read_text().startswith(expected)] == []


@pytest.mark.parametrize("call", ONLY_CALLED_IN)
def test_only_one_module_calls(call: str) -> None:
    callers = [str(_shown(path)) for path in (ROOT / "farmd").rglob("*.py") if call in path.read_text()]

    assert callers == [ONLY_CALLED_IN[call]]


@cache
def _texts() -> dict[Path, str]:
    return {path: path.read_text(errors="replace") for path in FILES}


@pytest.mark.parametrize("what", FORBIDDEN)
def test_no_file_has(what: str) -> None:
    found = [
        f"{_shown(path)}:{number}: {line.strip()}"
        for path, text in _texts().items()
        if path != Path(__file__) and FORBIDDEN[what].search(text)
        for number, line in enumerate(text.splitlines(), start=1)
        if FORBIDDEN[what].search(line)
    ]

    assert found == []


def test_each_state_diagram_is_drawn_from_a_table_as_that_is_now() -> None:
    pages = {_shown(path): path.read_text() for path in diagrams.PAGES}
    by_hand = [name for name, text in pages.items() if text.count("stateDiagram") != len(diagrams.BLOCK.findall(text))]

    assert by_hand == []
    assert [name for name, text in pages.items() if diagrams.redrawn(text) != text] == [], "run `make docs`"


def test_each_table_of_transitions_is_drawn() -> None:
    names = ((_module(path), name) for path in PACKAGE for node in TREES[path].body for name in _made_by(node))
    drawn = {block[1:] for page in diagrams.PAGES for block in diagrams.BLOCK.findall(page.read_text())}

    assert drawn == {(module, name) for module, name in names if name.endswith(TABLE)}


def _anchors(page: Path) -> set[str]:
    """The names by which links reach the headings of a page."""
    headings = re.findall(r"(?m)^#+ (.+)", page.read_text())
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_each_link_between_documents_leads_to_a_file_and_a_heading() -> None:
    wrong = []
    for page in (path for path in FILES if path.suffix == ".md"):
        for file, anchor in re.findall(r"\]\(([^\s:#)]*)(?:#([^\s)]+))?\)", page.read_text()):
            target = page.parent / file if file else page
            if not target.exists() or (anchor and anchor not in _anchors(target)):
                wrong.append(f"{_shown(page)}: {file}#{anchor}")

    assert wrong == []


def test_the_licence_is_the_whole_standard_text() -> None:
    text = (ROOT / "LICENSE").read_text()

    assert "Version 2.0, January 2004" in text
    assert "END OF TERMS AND CONDITIONS" in text
    assert len(text.splitlines()) == 202


@pytest.mark.parametrize("script", [".ci/run", ".ci/setup"])
def test_scripts_are_executable_and_stop_at_the_first_error(script: str) -> None:
    path = ROOT / script

    assert os.access(path, os.X_OK)
    assert "\nset -euo pipefail\n" in path.read_text()
    subprocess.run(["bash", "-n", str(path)], check=True)


def _python_calls(path: Path) -> list[list[str]]:
    """For each place where a file starts Python, the words that follow the interpreter."""
    if path in NODES:
        lists = [node.elts for node in NODES[path] if isinstance(node, ast.List | ast.Tuple)]
        commands = [[ast.unparse(word).strip("'") for word in words] for words in lists]
        return [words[words.index("sys.executable") + 1 :] for words in commands if "sys.executable" in words]
    lines = [line for line in path.read_text(errors="replace").splitlines() if not line.lstrip().startswith("#")]
    return [call.split() for line in lines for call in re.findall(r"(?i)python[\d.]*\}?\"?( +-.*)", line)]


def test_processes_of_ours_take_no_code_from_the_current_folder() -> None:
    """`python -m` and `-c` look there first, and farmctl is run as root from anywhere. `-P` or `-I` forbids that."""
    shipped = (ROOT / "farmd", ROOT / "packaging/debian", ROOT / "packaging/rpm")
    files = [path for path in FILES if any(map(path.is_relative_to, shipped)) and path.suffix != ".md"]
    calls = [(_shown(path), words) for path in files for words in _python_calls(path)]

    assert [(name, words) for name, words in calls if words[:1] not in (["-P"], ["-I"])] == []
    assert {name for name, _ in calls} >= {
        "farmd/host/launch.py",
        "farmd/modules/commands/safekit",
        "farmd/control/install/scripts/farmctl",
        "farmd/control/install/units/farm-engine.service",
    }, "the search finds each kind of call"
