# SPDX-License-Identifier: Apache-2.0
"""`make figures`: how it runs the benches, and what the pages say of their results."""

import importlib
import json

import pytest

from bench import figures
from bench.failover import notice
from bench.measure import BenchOutcome, measure, wait_until_idle
from bench.suite import SUITE, SuiteEntry
from bench.sweep import doors
from farmd.lab.newcomers import Fate, Newcomer


def test_what_new_clients_noticed_is_summed_up() -> None:
    waits = (("answered", 3.0), ("answered", 250.0), ("answered", 1030.0), ("refused", 1.0), ("silent", 5000.0))
    seen = [Newcomer(0, wait, Fate(fate), "node1", wait > 1000) for fate, wait in waits]
    found = notice.summary(seen)

    assert found["waits"] == [1, 0, 1, 0, 1]
    assert (found["clients"], found["refused"], found["lost"], found["resent"]) == (5, 1, 1, 1)
    assert (found["p50_ms"], found["max_ms"]) == (250.0, 1030.0)


def test_the_sweep_names_what_grows_too_fast_is_a_slow_page_or_loses_its_answer():
    usual = {"init": 5, "deploy": 1, "remove": 1, "page /": 0.5, "API /v1/support": 5, "API /v1/blocks": 0.1}
    tenfold = {"deploy": 12, "remove": 12.5, "page /": 1.5, "API /v1/support": 6}

    assert list(doors.missed_goals({"usual": usual, "tenfold": tenfold})) == [
        "remove grows from 1 s to 12.5 s",
        "page / takes 1.5 s",
        "API /v1/blocks has no answer at the tenfold size",
    ]


@pytest.mark.parametrize("bench", SUITE, ids=lambda bench: bench.name)
def test_a_bench_imports_and_is_on_the_page(bench):
    assert callable(importlib.import_module(bench.command.split()[0]).main)
    assert f"`{figures.read_results()[bench.name]['command']}`" in "".join(
        page.read_text() for page in figures.TEMPLATES
    )


def test_a_run_goes_on_after_a_failure_and_a_resumed_one_repeats_only_that(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    publish = "import pathlib; pathlib.Path(__file__).with_suffix('.json').write_text('{}')"
    programs = {"broken": "1 / 0", "slow": f"{publish}; exit(1)", "good": publish}
    for name, text in programs.items():
        (tmp_path / f"{name}.py").write_text(text)
        (tmp_path / f"{name}.json").write_text('{"old": 1}')

    def run(*, resumes):
        benches = [SuiteEntry(name, 1, name) for name in programs]
        return measure(benches, tmp_path, tmp_path, lambda: None, resumes=resumes)

    assert run(resumes=False) == [BenchOutcome.FAILED, BenchOutcome.MISSED, BenchOutcome.MEASURED]
    assert "ZeroDivisionError" in (tmp_path / "broken.log").read_text()
    assert json.loads((tmp_path / "broken.json").read_text()) == {"old": 1}
    assert json.loads((tmp_path / "good.json").read_text()) == {"began_idle": True}
    assert run(resumes=True) == [BenchOutcome.FAILED]
    assert len(run(resumes=False)) == 3


def test_a_busy_machine_is_waited_for_and_then_refused():
    samples = [3, 40, 90]
    wait_until_idle(60, samples.pop)
    assert samples == []
    with pytest.raises(TimeoutError, match="55% busy"):
        wait_until_idle(0, lambda: 55)


def test_the_page_names_the_machine_once_only_if_all_results_share_it():
    results = figures.read_results()
    host = {"cpu": "Abacus", "cpus": 2, "kernel": "6.1.0", "load": [7]}
    for bench in SUITE:
        results[bench.name] |= {"host": host, "began_idle": True}
    assert [text.count("Abacus") for text in figures.pages(results).values()] == [1, 0, 1]

    del results["sync"]["began_idle"]
    page = "".join(figures.pages(results)[path] for path in figures.TEMPLATES)
    assert page.count("Abacus") == len(SUITE)
    assert page.count("Abacus, Linux 6.1, load average 7") == 1
