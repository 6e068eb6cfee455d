# SPDX-License-Identifier: Apache-2.0
"""How a test expects a command of farmctl to fail."""

from farmd.interfaces.cli.command_line import run_command_line
from farmd.interfaces.cli.errors import exit_code
from tests.raising import raises_kind


def fails(words, code, kind, /, **values):
    """`farmctl WORDS` ends with this exit code, and with an error of this kind and these values. Returns the error."""
    __tracebackhide__ = True
    with raises_kind(kind, **values) as caught:
        run_command_line(words)
    assert exit_code(caught.value) == code
    return caught.value
