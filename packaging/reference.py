# SPDX-License-Identifier: Apache-2.0
"""The generated pages of docs/reference. `manual.py` writes them; `reference.toml` has what the code cannot say."""

from __future__ import annotations

import ast
import inspect
import json
import re
import tomllib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import MISSING, dataclass, fields
from functools import cache
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from typing import Any, get_origin

import typer.main
from pydantic.fields import FieldInfo

from farmd.base.findings.catalogue import kinds_by_code
from farmd.base.findings.finding import Severity
from farmd.base.findings.template import outline
from farmd.base.manual import text_of, title_of, topics
from farmd.cluster.filter.reasons import Reason
from farmd.config.app import schema as app_schema
from farmd.config.durations import duration_text
from farmd.config.farm import schema as farm_schema
from farmd.config.farm.values import MAX_VOTERS
from farmd.config.mirror import schema as mirror_schema
from farmd.config.mirror.reader import Directory, MirrorConfig
from farmd.config.module import schema as module_schema
from farmd.daemon.api.openapi import public_routes
from farmd.interfaces.cli.command_line import build_app
from farmd.interfaces.cli.errors import exit_code_table
from farmd.model.cluster import buckets, nodes
from farmd.model.network import rules
from farmd.modules.templates.catalogue import entries
from farmd.status.metrics.catalogue import CATALOGUE

ROOT = Path(__file__).parents[1]
_WORDS = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
_SHAPES: dict[str, type[farm_schema.Table]] = {
    "farm.toml": farm_schema.FarmFile,
    "module.toml": module_schema.ModuleFile,
    "farm-app.toml": app_schema.AppFile,
    "mirror.toml": mirror_schema.MirrorFile,
}
# The shapes of mirror.toml leave the defaults to these classes.
_DEFAULTS: dict[type, type] = {
    mirror_schema.MirrorFile: MirrorConfig,
    mirror_schema.DirectoryTable: Directory,
}
_GLOBAL_OPTIONS = {"socket", "json_output", "no_color", "timeout", "help"}
_SHARED_BY = 5
"""An option that so many commands have is explained once."""
_GENERATED = "<!-- Written by `make docs`: change the code or packaging/reference.toml, not this file. -->"


def pages() -> dict[str, str]:
    """The text of each generated page, by its file name."""
    blocks = {f"{name.replace('.', '-')}.md": _keys(name) for name in _SHAPES} | {
        "commands.md": _commands(),
        "templates.md": _templates(),
        "findings.md": _findings(),
        "metrics.md": _metrics(),
        "alerts.md": _alerts(),
        "api.md": _api(),
        "capacities.md": _capacities(),
    }
    return {name: "\n\n".join([_GENERATED, *filter(None, parts)]) + "\n" for name, parts in blocks.items()}


def _table(headers: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [[" ".join(str(cell).split()).replace("|", "\\|") for cell in row] for row in (headers, *rows)]
    head, *body = (f"| {' | '.join(line)} |" for line in lines)
    return "\n".join([head, "|---" * len(headers) + "|", *body])


def _prose(text: str) -> str:
    """Plain text as Markdown: only its `code` stays markup."""
    parts = " ".join(text.split()).split("`")
    parts[::2] = (re.sub(r"([*\[\]])", r"\\\1", part).replace("<", "&lt;") for part in parts[::2])
    return "`".join(parts)


# -- keys ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Key:
    """A key of a configuration file. Default and meaning are Markdown."""

    name: str
    default: str
    meaning: str


@dataclass(frozen=True)
class Section:
    """The top of a configuration file, without a header, or one of its tables, such as `[[rule]]`."""

    header: str
    about: str
    keys: list[Key]


def sections(file: str) -> Iterator[Section]:
    """Yield the top of a configuration file and each of its tables, with all their keys."""
    shape = _SHAPES[file]
    yield Section("", " ".join((shape.__doc__ or "").split()), _keys_of(file, shape))
    for name, table in farm_schema.tables_of(shape).items():
        headers: dict[object, str] = {list: f"[[{name}]]", dict: f"[{name}.NAME]"}
        header = headers.get(get_origin(shape.model_fields[name].annotation), f"[{name}]")
        yield Section(header, _help_texts(shape).get(name, ""), _keys_of(file, table))


def misdescribed() -> list[str]:
    """Return the keys that lack a docstring, and the metrics that reference.toml describes but farmd lacks."""
    wrong = []
    for file, shape in _SHAPES.items():
        for name, table in {"": shape, **farm_schema.tables_of(shape)}.items():
            wrong += [f"{file} [{name}] {key}" for key in table.model_fields if key not in _help_texts(table)]
    return wrong + sorted(set(_WORDS["metrics"]) - set(CATALOGUE))


@cache
def _help_texts(table: type[farm_schema.Table]) -> dict[str, str]:
    """Return the help of each key of `table`: its docstring, or the description of a generated key."""
    texts = {name: field.description for name, field in table.model_fields.items() if field.description}
    for base in reversed(table.__mro__[: table.__mro__.index(farm_schema.Table)]):
        module = ast.parse(inspect.getsource(import_module(base.__module__)))
        classes = {node.name: node.body for node in module.body if isinstance(node, ast.ClassDef)}
        for statement, following in pairwise(classes.get(base.__name__, [])):
            match statement, following:
                case ast.AnnAssign(target=ast.Name(id=key)), ast.Expr(value=ast.Constant(value=str(text))):
                    texts[key] = " ".join(text.split())
    return texts


def _keys_of(file: str, table: type[farm_schema.Table]) -> list[Key]:
    """Return the keys of `table`. The file's own tables are left out, because they have sections."""
    keys = []
    for name, field in table.model_fields.items():
        if table is _SHAPES[file] and name in farm_schema.tables_of(table):
            continue
        meaning, _, default = _help_texts(table).get(name, "").partition(" Default: ")
        default = default.removesuffix(".") or _default(file, table, name)
        keys.append(Key(name, default, f"{meaning} {_range(field)}".strip()))
    return keys


def _default(file: str, table: type[farm_schema.Table], name: str) -> str:
    """Return the default of the key `name` as Markdown."""
    if table.model_fields[name].is_required():
        return "required"
    value = table.model_fields[name].default
    if table in _DEFAULTS:
        value = next(field.default for field in fields(_DEFAULTS[table]) if field.name == name)
    if value in (None, MISSING, "", [], (), {}):
        return "none"
    if isinstance(value, float):
        return f'`"{duration_text(value)}"`' if file in ("module.toml", "farm-app.toml") else f"`{value:g}`"
    return f"`{json.dumps(value)}`"


def _range(field: FieldInfo) -> str:
    limits = {kind: getattr(one, kind) for one in field.metadata for kind in ("ge", "le", "lt") if hasattr(one, kind)}
    top = limits["lt"] - 1 if "lt" in limits else limits.get("le")
    return f"From {limits['ge']} to {top}." if "ge" in limits and top is not None else ""


def _keys(file: str) -> Iterator[str]:
    for section in sections(file):
        yield f"## `{section.header}`" if section.header else f"# {file}"
        yield section.about
        if section.keys:
            yield _table(("Key", "Default", "Meaning"), ((f"`{k.name}`", k.default, k.meaning) for k in section.keys))


# -- commands -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Command:
    """A listed command of farmctl, or farmctl itself. All of it is plain text."""

    name: str
    usage: str
    paragraphs: list[str]
    """Those that begin with a backspace are to be shown line by line."""
    options: list[tuple[str, str]]


def commands() -> Iterator[Command]:
    """farmctl itself, then each command that its help lists."""
    yield from _walk(typer.main.get_command(build_app()), None, "farmctl")


def _walk(command: Any, parent: Any, name: str) -> Iterator[Command]:
    context = command.make_context(name.split()[-1], [], parent=parent, resilient_parsing=True)
    inner = getattr(command, "commands", {})
    if parent is None or not inner:
        own = [one for one in command.get_params(context) if parent is None or one.name not in _GLOBAL_OPTIONS]
        records = [record for one in own if (record := one.get_help_record(context))]
        usage = " ".join([name, *command.collect_usage_pieces(context)])
        text = "\n\n".join(inspect.cleandoc(part or "") for part in (command.help, parent and command.epilog))
        yield Command(name, usage, [part for part in text.split("\n\n") if part.strip()], records)
    for word, each in inner.items():
        yield from _walk(each, context, f"{name} {word}")


def _commands() -> Iterator[str]:
    root, *listed = commands()
    yield "# Commands"
    yield "These options work before and after any command. `farmctl COMMAND --help` shows the same text as this page."
    yield _options(root.options)
    yield "## Exit codes"
    codes = (line.split(maxsplit=1) for line in exit_code_table().splitlines())
    yield _table(("Code", "Meaning"), ((code, _prose(meaning)) for code, meaning in codes))
    uses = Counter(option for command in listed for option in command.options if option[0].startswith("-"))
    shared: dict[str, str] = {}
    for (name, meaning), count in uses.most_common():
        if count >= _SHARED_BY:
            shared.setdefault(name, meaning)
    yield "## Common options"
    yield "A command's first line names those of these that it takes. Its other options stand below its text."
    yield _options(sorted(option for option in shared.items() if option not in root.options))
    for command in listed:
        yield from _command(command, shared)


def _command(command: Command, shared: dict[str, str]) -> Iterator[str]:
    """One command. The `shared` options are only named, and a required argument needs no row to say so."""
    common, own = [], []
    for name, meaning in command.options:
        if shared.get(name) == meaning:
            common.append(f"[{name.split(', ')[-1].split()[0]}]")
        elif meaning := (meaning or "").removesuffix("[required]" if name.isupper() else "").strip():
            own.append((name, meaning))
    usage = command.usage if any(name.startswith("-") for name, _ in own) else command.usage.replace(" [OPTIONS]", "")
    yield f"## {command.name}"
    yield f"`{' '.join([usage, *common])}`"
    for part in command.paragraphs:
        lines = inspect.cleandoc(re.sub(r"^\x08\nExamples?:", "", part).removeprefix("\b"))
        yield f"```text\n{lines}\n```" if part.startswith("\b") else _prose(part)
    yield _options(own)


def _options(options: list[tuple[str, str]]) -> str:
    return "\n".join(f"- `{name}`: {_prose(meaning or '')}" for name, meaning in options)


# -- the other pages ----------------------------------------------------------------------------------------------


def _templates() -> Iterator[str]:
    yield "# Templates"
    yield (
        "`farmctl module add TEMPLATE --vip ADDRESS` finds the unit and the ports that it listens on, and shows the "
        "module before it adds it. Mode `mirror` also needs `--with NODE`. "
        "A template without units needs `--service`, except `hetzner`."
    )
    rows = (
        (f"`{one.name}`", _prose(one.title), f"`{one.mode}`", _codes(one.units), ", ".join(one.ports))
        for one in entries()
    )
    yield _table(("Template", "For", "Mode", "Units", "Usual ports"), rows)


def _codes(words: Iterable[str]) -> str:
    return ", ".join(f"`{word}`" for word in words)


def _findings() -> Iterator[str]:
    yield "# Findings"
    yield (
        "Every problem has a code that never changes its meaning. An error makes the cluster unhealthy, and a warning "
        "does not. `farmctl help CODE` shows a code's messages, next step and runbook. It also explains the codes of "
        "refusals, which end a command and are not listed here."
    )
    by_runbook: dict[str, dict[Severity, dict[str, None]]] = {}
    others = []
    for code, kinds in kinds_by_code().items():
        problems = [kind for kind in kinds if kind.severity is not Severity.REFUSAL]
        for kind in problems:
            if kind.runbook:
                severity = Severity.ERROR if kind.severity is Severity.DATA_RISK else kind.severity
                by_runbook.setdefault(_runbook(kind.runbook), {}).setdefault(severity, {})[code] = None
        if problems and not any(kind.runbook for kind in problems):
            kind = problems[0]
            message = outline(f"{kind.about}: {kind.text}" if kind.about else kind.text)
            others.append((f"`{code}`", kind.severity, _prose(message)))
    rows = []
    for runbook, codes in sorted(by_runbook.items()):
        rows.append((runbook, _codes(codes.get(Severity.ERROR, ())), _codes(codes.get(Severity.WARNING, ()))))
    yield _table(("Runbook", "Errors", "Warnings"), rows)
    yield "## Without a runbook"
    yield "Capitals stand for names and values, and brackets for words that may be left out."
    yield _table(("Code", "Severity", "Message"), others)


def _runbook(runbook: str) -> str:
    topic, mark, anchor = runbook.partition("#")
    page = topics(ROOT / "docs")[topic]
    title = text_of(page, anchor).partition("\n")[0].lstrip("# ") if anchor else title_of(page)
    return f"[{title}](../{page.relative_to(ROOT / 'docs')}{mark}{anchor})"


def _metrics() -> Iterator[str]:
    yield "# Metrics"
    yield (
        "[Monitoring](../how-to/monitoring.md) turns them on. Each has the labels `farm` and `node`, the node that "
        "reports. Every node reports on all nodes, so read `farm_member_*` with `max by (farm, member)`. Counters "
        "of events survive a restart of farmd; the engine's own counters start over with each engine."
    )
    rows = (
        (f"`{one.name}`", one.kind, _codes(one.labels), f"{_prose(one.help)} {_WORDS['metrics'].get(one.name, '')}")
        for one in CATALOGUE.values()
    )
    yield _table(("Metric", "Type", "Labels", "Meaning"), rows)
    yield "## The filter's reasons"
    yield (
        "`farmctl debug counters` and `farm_filter_packets_total` count packets by these reasons. A *held* bucket has "
        "moved away from this node, and a *fresh* one has just moved to it."
    )
    said = _WORDS["reasons"] | dict(re.findall(r'= "([\w-]+)"\n +"""(.+)"""', inspect.getsource(Reason)))
    yield _table(("Reason", "Meaning"), ((f"`{one}`", said[one]) for one in Reason))


def _alerts() -> Iterator[str]:
    yield "# Alerts"
    yield (
        "The rules of `farm-alerts.yml`. `critical`: clients suffer, or two nodes may answer them. `warning`: look "
        "today. `info`: good to know."
    )
    rows = []
    for rule in (ROOT / "farmd/status/metrics/files/farm-alerts.yml").read_text().split("- alert: ")[1:]:
        said = dict(re.findall(r"\b(for|severity|summary|runbook_url): (.+?)'?\n", rule))
        said["severity"] = re.split(r"\W", said["severity"])[0]
        is_by_code = "$labels" in said["runbook_url"]
        runbook = (
            "That of its [code](findings.md)"
            if is_by_code
            else _runbook(Path(said["runbook_url"]).name.replace(".html", ""))
        )
        rows.append((f"`{rule.split()[0]}`", said["severity"], said.get("for", ""), said["summary"], runbook))
    yield _table(("Alert", "Severity", "After", "Meaning", "Runbook"), rows)


def _api() -> Iterator[str]:
    yield _WORDS["api"]["head"].strip()
    served = {f"{method} {path}": (role, kind) for path, method, role, kind in routes()}
    for route, words in public_routes().items():
        role, kind = served[route]
        yield f"## {words['summary']}"
        yield f"`{route}`, for the role `{role}`" + (f", answers with the kind `{kind}`." if kind else ".")
        yield words["description"]
        if parameters := words.get("parameters"):
            yield _table(("Parameter", "Meaning"), ((f"`{name}`", said[1]) for name, said in parameters.items()))
        if body_fields := words.get("fields"):
            yield _table(("In the body", "Meaning"), ((f"`{name}`", said) for name, said in body_fields.items()))
        target = f"'{words['example']}'" if "?" in words["example"] else words["example"]
        body = f" --json '{words['body']}'" if "body" in words else ""
        yield f"```sh\napi {target}{body}\n```"
        yield f"```json\n{words['answer']}\n```"
    yield _WORDS["api"]["tail"].strip()


def routes() -> Iterator[tuple[str, str, str, str]]:
    """Path, method, role and kind of each route in the source; only a running daemon has them all."""
    usual_methods = {"ApiRoute": "GET", "ChangeRoute": "POST"}
    for file in sorted((ROOT / "farmd" / "daemon").rglob("*.py")):
        if "Route(" not in (source := file.read_text()):
            continue
        module, tree = ".".join(file.relative_to(ROOT).with_suffix("").parts), ast.parse(source)
        for call in ast.walk(tree):
            if isinstance(call, ast.Call) and (usual_method := usual_methods.get(ast.unparse(call.func))):
                given = dict(zip(("path", "kind", "answer", "method", "least"), call.args, strict=False))
                given |= {str(one.arg): one.value for one in call.keywords}
                (path,), (kind,) = (_texts(given[name], tree, module) for name in ("path", "kind"))
                for method in _texts(given.get("method", ast.Constant(usual_method)), tree, module):
                    usual = "monitor" if method == "GET" else "admin"
                    role = ast.unparse(given["least"]).rpartition(".")[2].lower() if "least" in given else usual
                    yield re.sub(r":\w+\}", "}", path), method, role.replace("nobody", "anyone"), kind


def _texts(node: ast.expr, tree: ast.Module, module: str) -> list[str]:
    """The values of a literal, or of a name: a module's constant, a local one, or one that loops over literals."""
    if not isinstance(node, ast.Name):
        return [ast.literal_eval(node)]
    for other in ast.walk(tree):
        if isinstance(other, ast.comprehension) and ast.unparse(other.target) == node.id:
            return list(ast.literal_eval(other.iter))
        match other:
            case ast.Assign([ast.Name(node.id)], ast.Constant(str(text))):
                return [text]
    return [getattr(import_module(module), node.id)]


def _capacities() -> Iterator[str]:
    yield "# Capacities"
    most = {
        "Nodes": nodes.MAX_NODES,
        "Voters": MAX_VOTERS,
        "Heartbeat networks": farm_schema.MAX_ADDRESSES,
        "VIPs": rules.MAX_VIPS,
        "Rules": rules.MAX_RULES,
        "Modules with rules, single-instance modules and groups, besides `default`": rules.MAX_GROUPS - 1,
        "Of those, modules of mode `farm` and groups": rules.MAX_SHARED_GROUPS - 1,
        "Buckets of a group": buckets.BUCKETS,
        "Services of a module": module_schema.MAX_SERVICES,
        "Checks of a module": module_schema.MAX_CHECKS,
        "Directories of a mirror": mirror_schema.MAX_DIRECTORIES,
    }
    yield _table(("What", "At most"), ((what, f"{count:,}") for what, count in most.items()))
    yield _WORDS["capacities"]["files"].strip()
