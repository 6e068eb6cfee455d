# SPDX-License-Identifier: Apache-2.0
"""`farmctl cluster metrics` changes nothing that it should not."""

import socket
from unittest.mock import Mock

from farmd.base.findings.catalogue.tools import METRICS_PORT_TAKEN
from farmd.interfaces.cli.cluster.metrics import metrics
from tests.raising import raises_kind


def session_with(farm_toml):
    session = Mock()
    session.client().status().data = {"members": [{"name": "node1", "address": "127.0.0.1", "state": "up"}]}
    session.client().configuration().data = {"farm_toml": f'[farm]\nname = "web"\n{farm_toml}'}
    return session


def test_a_port_in_use_is_refused_unless_the_metrics_have_it_already():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with raises_kind(METRICS_PORT_TAKEN, port=port, nodes=["node1"]):
            metrics(session_with(""), port=port)
        metrics(session := session_with(f'[metrics]\nlisten = "0.0.0.0:{port}"\n'), port=port)

    session.follow.assert_not_called()
    assert session.emit.call_args.args[1]["targets"] == {"node1": f"127.0.0.1:{port}"}
