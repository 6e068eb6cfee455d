# SPDX-License-Identifier: Apache-2.0
"""No command and no kind of operation is outside the table. tests/acceptance/test_doors.py does that for routes."""

from farmd.control.operations.kinds import KINDS
from farmd.interfaces.cli.command_table import COMMANDS
from farmd.model.changes import CHANGES, CHANGING_COMMANDS

ONLY_LOOK = {
    *("status", "top", "why", "events", "logs", "doctor", "help", "history", "module wait", "module check"),
    *("node bgp", "node version", "mirror diff", "user list"),
    *("debug explain", "debug trace", "debug counters", "debug check-config"),
}
ONLY_WRITE_A_FILE_FOR_THE_USER = {
    *("import keepalived", "module new", "module package", "module convert", "debug support"),
    *("cluster export", "cluster keygen", "mirror keygen"),
}
RUN_THE_USERS_OWN_COMMAND = {"module run", "module shell"}


def test_each_command_is_in_the_table_or_changes_nothing():
    of_a_cluster = {command for command in COMMANDS if not command.startswith("lab ")}
    assert of_a_cluster - ONLY_LOOK - ONLY_WRITE_A_FILE_FOR_THE_USER - RUN_THE_USERS_OWN_COMMAND == CHANGING_COMMANDS


def test_each_kind_of_operation_is_in_the_table():
    assert {row.kind for row in CHANGES.values() if row.kind} == KINDS.keys()


def test_a_name_in_an_order_stays_one_part_of_the_path():
    path, body = CHANGES["stop"].request({"module": "a/b?c", "verb": "start", "force": True})
    assert (path, body) == ("/v1/modules/a%2Fb%3Fc/stop", {"force": True})
