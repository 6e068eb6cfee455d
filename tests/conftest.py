# SPDX-License-Identifier: Apache-2.0
"""What every test may rely on. A test whose needs are not met fails and says why: a skipped test proves nothing."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import gc
import inspect
import os
import platform
import signal
import struct
from functools import cache

import pytest
from hypothesis import HealthCheck, settings

# A machine that does something else meanwhile may take any time for an example.
settings.register_profile("farmd", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("farmd")
pytest.register_assert_rewrite("tests.support", "tests.mirror.support", "tests.packet.rig", "tests.servers.wordpress")

_BPF_MAP_CREATE = 0
_BPF_MAP_TYPE_ARRAY = 2
_BPF_SYSCALL = {"x86_64": 321, "aarch64": 280}


def pytest_sessionstart() -> None:
    """Ctrl-C ends what tests start, also where they run in the background of a shell, which ignores it."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Collecting makes millions of objects that stay. The garbage collector would walk them again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run an `async def` test in an event loop of its own."""
    if not inspect.iscoroutinefunction(test := pyfuncitem.obj):
        return None
    asyncio.run(test(**{name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}))
    return True


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rotate", type=int, metavar="SEED", help="run only this seed's cases of each fault matrix")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep only some cases of each test that is marked `rotates(count)`. Successive seeds go through all of them.

    With `by`, only that parameter rotates. The tests of a file that name one `group` are one matrix.
    """
    seed = config.getoption("--rotate")
    if seed is None:
        return
    resting = [item for count, cases in _matrices(items) for item in _resting(cases, count, seed)]
    config.hook.pytest_deselected(items=resting)
    items[:] = [item for item in items if item not in resting]


def _matrices(items):
    """Return each matrix as the number of its cases that run, and the tests of each case."""
    matrices = {}
    for item in items:
        if mark := item.get_closest_marker("rotates"):
            name = (item.path, mark.kwargs.get("group", item.originalname))
            case = item.callspec.params[mark.kwargs["by"]] if "by" in mark.kwargs else item.nodeid
            matrices.setdefault((name, *mark.args), {}).setdefault(case, []).append(item)
    return [(count, list(cases.values())) for (_, count), cases in matrices.items()]


def _resting(cases, count, turn):
    return [test for at, tests in enumerate(cases) if (at - turn * count) % len(cases) >= count for test in tests]


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Fails a test that needs root or BPF where there is none, with one sentence."""
    needs_root = any(item.get_closest_marker(name) for name in ("root", "lab"))
    if needs_root and (lacking := missing_privilege()):
        pytest.fail(lacking, pytrace=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item):
    """A lab's logs end with the lab, so a failure takes them along."""
    report = yield
    if report.failed and item.get_closest_marker("lab") and not missing_privilege():
        from tests.lab.evidence import of_own_labs

        report.sections.extend(of_own_labs())
    return report


@cache
def missing_privilege() -> str | None:
    """Why tests marked `root` or `lab` cannot run here; None if they can."""
    if os.geteuid() != 0:
        return 'This test needs root: run `make test` as root, or pytest with -m "not root and not lab".'
    attributes = struct.pack("=IIII", _BPF_MAP_TYPE_ARRAY, 4, 4, 1).ljust(128, b"\0")
    libc = ctypes.CDLL(None, use_errno=True)
    number = _BPF_SYSCALL.get(platform.machine())
    if number is None:
        return None
    fd = libc.syscall(number, _BPF_MAP_CREATE, attributes, len(attributes))
    if fd < 0:
        reason = errno.errorcode.get(ctypes.get_errno(), "an error")
        return f"This test needs BPF, and the kernel answers {reason}: run it where root has CAP_BPF and CAP_NET_ADMIN."
    os.close(fd)
    return None
