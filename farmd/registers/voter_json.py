# SPDX-License-Identifier: Apache-2.0
"""Questions to voters and their answers as objects of JSON."""

from __future__ import annotations

from typing import Any

from farmd.cluster.protocol.values.binary import Reader, mask_of, nodes_of, pack_ballot, read_voter_set, voter_set_text
from farmd.model.cluster.view import Ballot
from farmd.registers.voter import Cell, VoterAnswer, VoterAsk


def ask_data(ask: VoterAsk) -> dict[str, Any]:
    """Serialize the question `ask` to a voter as JSON data. The inverse of `read_ask`."""
    return {
        "register": ask.name,
        "roll": None if ask.voter_set is None else voter_set_text(ask.voter_set),
        "ballot": pack_ballot(ask.ballot).hex(),
        "value": None if ask.value is None else ask.value.hex(),
    }


def read_ask(data: Any) -> VoterAsk:
    """Parse a question to a voter from the JSON of `ask_data`. Raises ValueError, LookupError or TypeError."""
    voter_set, value = data["roll"], data["value"]
    return VoterAsk(
        str(data["register"]),
        None if voter_set is None else read_voter_set(voter_set),
        _ballot(data["ballot"]),
        None if value is None else bytes.fromhex(value),
    )


def cell_data(cell: Cell) -> dict[str, Any]:
    """Serialize a register's `cell` as JSON data. The inverse of `read_cell`."""
    ballots = {"promised": pack_ballot(cell.promised).hex(), "accepted": pack_ballot(cell.accepted).hex()}
    return ballots | {"value": cell.value.hex()}


def read_cell(data: Any) -> Cell:
    """Parse a register's cell from the JSON of `cell_data`. Raises ValueError, LookupError or TypeError."""
    return Cell(_ballot(data["promised"]), _ballot(data["accepted"]), bytes.fromhex(data["value"]))


def answer_data(answer: VoterAnswer) -> dict[str, Any]:
    """Serialize a voter's `answer` as JSON data, without its question. The inverse of `read_answer`."""
    lists = sorted(map(mask_of, answer.forgot))
    return cell_data(answer.cell) | {
        "roll": voter_set_text(answer.voter_set),
        "names": sorted(answer.names),
        "forgot": lists,
    }


def read_answer(ask: VoterAsk, data: Any) -> VoterAnswer:
    """Parse a voter's answer to `ask` from the JSON of `answer_data`. Raises ValueError, LookupError or TypeError."""
    forgot = frozenset(map(nodes_of, data["forgot"]))
    return VoterAnswer(ask, read_cell(data), read_voter_set(data["roll"]), frozenset(data["names"]), forgot)


def _ballot(text: str) -> Ballot:
    """Parse a ballot from its hex `text`. Raises ValueError."""
    reader = Reader(bytes.fromhex(text))
    ballot = reader.ballot()
    reader.end()
    return ballot
