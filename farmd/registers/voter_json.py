# SPDX-License-Identifier: Apache-2.0
"""Questions to voters and their answers as objects of JSON."""

from __future__ import annotations

from typing import Any

from farmd.cluster.protocol.values.binary import Reader, mask_of, nodes_of, pack_ballot, read_voter_set, voter_set_text
from farmd.model.view import Ballot
from farmd.registers.voter import Cell, VoterAnswer, VoterAsk


def ask_data(ask: VoterAsk) -> dict[str, Any]:
    """A question, for `read_ask`."""
    return {
        "register": ask.name,
        "roll": None if ask.voter_set is None else voter_set_text(ask.voter_set),
        "ballot": pack_ballot(ask.ballot).hex(),
        "value": None if ask.value is None else ask.value.hex(),
    }


def read_ask(data: Any) -> VoterAsk:
    """Read what `ask_data` has made. Raises ValueError, LookupError or TypeError."""
    voter_set, value = data["roll"], data["value"]
    return VoterAsk(
        str(data["register"]),
        None if voter_set is None else read_voter_set(voter_set),
        _ballot(data["ballot"]),
        None if value is None else bytes.fromhex(value),
    )


def cell_data(cell: Cell) -> dict[str, Any]:
    """What a disk has, for `read_cell`."""
    ballots = {"promised": pack_ballot(cell.promised).hex(), "accepted": pack_ballot(cell.accepted).hex()}
    return ballots | {"value": cell.value.hex()}


def read_cell(data: Any) -> Cell:
    """Read what `cell_data` has made. Raises ValueError, LookupError or TypeError."""
    return Cell(_ballot(data["promised"]), _ballot(data["accepted"]), bytes.fromhex(data["value"]))


def answer_data(answer: VoterAnswer) -> dict[str, Any]:
    """An answer, for `read_answer`."""
    lists = sorted(map(mask_of, answer.forgot))
    return cell_data(answer.cell) | {
        "roll": voter_set_text(answer.voter_set),
        "names": sorted(answer.names),
        "forgot": lists,
    }


def read_answer(ask: VoterAsk, data: Any) -> VoterAnswer:
    """Read what `answer_data` has made, as the answer to `ask`. Raises ValueError, LookupError or TypeError."""
    forgot = frozenset(map(nodes_of, data["forgot"]))
    return VoterAnswer(ask, read_cell(data), read_voter_set(data["roll"]), frozenset(data["names"]), forgot)


def _ballot(text: str) -> Ballot:
    reader = Reader(bytes.fromhex(text))
    ballot = reader.ballot()
    reader.end()
    return ballot
