# SPDX-License-Identifier: Apache-2.0
"""The catalogue is sound, every use of it gives the values that its sentences need, and no code reads a sentence."""

import ast
import json
import re
from importlib import import_module
from inspect import ismodule
from pathlib import Path
from string import Formatter

import pytest

from farmd.base.envelope import error_data
from farmd.base.errors import FarmError, NotFound, error_from, writing
from farmd.base.findings.catalogue import codes_by_event, kinds_by_code
from farmd.base.findings.catalogue.system import FILE_UNWRITABLE
from farmd.base.findings.finding import FindingKind, refusal
from farmd.base.findings.template import fill, outline
from farmd.base.net.rpc_format import answer_line, answer_or_error
from tests.unit.sources import NODES, ROOT, dotted_name

NODES_BY_FILE = {str(path.relative_to(ROOT)): nodes for path, nodes in NODES.items()}
KINDS = [kind for variants in kinds_by_code().values() for kind in variants]

SENTENCES = {"text", "why", "cause", "next_step", "remedy", "trouble", "waits_for"}
"""The keys and attributes that hold sentences."""
READING = {"startswith", "endswith", "partition", "rpartition", "split", "removeprefix", "removesuffix", "find"}


def needed(template):
    """The values without which a sentence has a hole."""
    return {name for _, name, spec, _ in Formatter().parse(template) if name and not spec.startswith("?")}


def test_codes_are_words_and_each_is_made_once() -> None:
    made = [
        node.args[0].value
        for file, nodes in NODES_BY_FILE.items()
        if file.startswith("farmd/base/findings/catalogue/")
        for node in nodes
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("error", "warning", "refusal")
    ]

    assert [code for code in made if made.count(code) > 1 or not re.fullmatch(r"[a-z0-9]+(-[a-z0-9]+)*", code)] == []


def test_an_event_has_one_code() -> None:
    assert all(codes_by_event()[event] == kind.code for kind in KINDS for event in kind.events)


def imported_kinds(nodes):
    """The kinds that a file can call, by the names that it would use: `NO_RULE`, or `found.NO_RULE`."""
    known = {}
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and str(node.module).startswith("farmd.base.findings.catalogue"):
            for name in node.names:
                imported, local = getattr(import_module(node.module), name.name), name.asname or name.name
                inside = vars(imported) if ismodule(imported) else {}
                known |= {local: imported} | {f"{local}.{key}": value for key, value in inside.items()}
    return {name: kind for name, kind in known.items() if isinstance(kind, FindingKind)}


def test_every_call_gives_the_values_that_its_sentences_need() -> None:
    """A missing value would show only when that very thing goes wrong."""
    holes, calls = [], 0
    for file, nodes in NODES_BY_FILE.items():
        known = imported_kinds(nodes)
        for call in (node for node in nodes if isinstance(node, ast.Call)) if known else ():
            called = call.func.value if getattr(call.func, "attr", "") == "error" else call.func
            given = {keyword.arg for keyword in call.keywords}
            for branch in (called.body, called.orelse) if isinstance(called, ast.IfExp) else (called,):
                if (kind := known.get(dotted_name(branch))) and None not in given:
                    calls += 1
                    missing = needed(kind.about + kind.text + kind.remedy) - given
                    holes += [f"{file}:{call.lineno} {name}" for name in missing]

    assert calls > 200
    assert holes == []


def is_sentence(node):
    if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "lower":
        return is_sentence(node.func.value)
    if isinstance(node, ast.Subscript):
        return getattr(node.slice, "value", None) in SENTENCES
    return isinstance(node, ast.Attribute) and node.attr in SENTENCES


def reads_a_sentence(node):
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
        return node.func.attr in READING and is_sentence(node.func.value)
    if isinstance(node, ast.Compare):
        is_search = isinstance(node.ops[0], ast.In | ast.NotIn) and is_sentence(node.comparators[0])
        is_words = isinstance(other := node.comparators[0], ast.JoinedStr) or (
            isinstance(other, ast.Constant) and " " in str(other.value)
        )
        return is_search or (is_words and is_sentence(node.left))
    return False


def test_no_code_reads_a_sentence() -> None:
    """It finds searches and cuts in a field that holds a sentence. It cannot follow a sentence into a variable."""
    nodes = [node for of_file in NODES_BY_FILE.values() for node in of_file]
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    readers = {function.name for function in functions if any(map(reads_a_sentence, ast.walk(function)))}

    assert readers <= {"_is_confirmation", "remedy_of"}, "these read what was stored or sent without a code"


@pytest.mark.parametrize(
    ("template", "values", "sentence", "reference"),
    [
        ("{nodes} vote", {"nodes": ["a", "b", "c"]}, "a, b and c vote", "NODES vote"),
        ("{nodes:,}", {"nodes": ["a", "b"]}, "a, b", "NODES"),
        ("wait{away:? for {away}}", {"away": ["a"]}, "wait for a", "wait[ for AWAY]"),
        ("wait{away:? for {away}}", {"away": []}, "wait", "wait[ for AWAY]"),
        ("{left_s:g} s", {"left_s": 2.0}, "2 s", "LEFT_S s"),
        ("{left_s:g} s", {}, "LEFT_S s", "LEFT_S s"),
        ("{name}", {"name": "{a} {0.__class__}"}, "{a} {0.__class__}", "NAME"),
    ],
)
def test_templates(template, values, sentence, reference) -> None:
    assert (fill(template, values), outline(template)) == (sentence, reference)


def test_an_error_keeps_its_finding_between_processes() -> None:
    kind = refusal("stale", "{folder}", "it is stale", "Promote it", raises=NotFound)
    raised = kind.error(folder=Path("/srv"), accept="stale")

    for arrived in (
        error_from(json.loads(json.dumps(error_data(raised)))),
        answer_or_error(json.loads(answer_line(1, raised))),
    ):
        assert (type(arrived), str(arrived)) == (NotFound, "/srv: it is stale. Promote it: --accept stale")
        assert kind.matches(arrived)
        assert (arrived.values, arrived.accept) == ({"folder": "/srv", "accept": "stale"}, "stale")


def test_a_failed_write_has_the_code_and_the_values_of_the_catalogue(tmp_path) -> None:
    with pytest.raises(FarmError) as caught, writing(tmp_path, "Name a file"):
        tmp_path.write_text("")

    failure, same = caught.value, FILE_UNWRITABLE.error(path=tmp_path, cause="Is a directory")
    assert error_data(failure) == error_data(same) | {"code": FarmError.code, "next_step": "Name a file"}
