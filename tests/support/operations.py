# SPDX-License-Identifier: Apache-2.0
"""Runs a planned operation in the test's own process, on the real runner and one book of records."""

import json

from farmd.base.net.codec import to_json
from farmd.control.operations import clock
from farmd.control.operations.book import OperationBook
from farmd.control.operations.kinds import load_kind
from farmd.control.operations.record import as_line, replay
from farmd.control.operations.runner import conduct


def conducted(kind_name, order, cluster, leader="node1"):
    """Yield the steps of a new operation, and raise its failure as a follower does."""
    kind, book = load_kind(kind_name), OperationBook()
    names = {"kind": kind_name, "what": kind.what(order), "command": kind.command, "by": "root", "leader": leader}
    record = book.merge(book.new_record(clock.wall_s(), order=to_json(order), **names))
    for progress in conduct(kind, record, cluster, book.save):
        yield replay(json.loads(as_line(progress)))
