# SPDX-License-Identifier: Apache-2.0
"""The texts of refused orders: what was ordered, why it is refused and what would be lost, and the next step.

If `Refused` gets a WORD as its fourth argument, it appends `: --accept WORD` to the next step. The administrator must
use that option on the node that refuses. So such a step must end with an order for this node, not for the peer.
"""

from __future__ import annotations

from farmd.base.errors import Refused
from farmd.mirror.protocol.arbiter import Register
from farmd.mirror.protocol.generation import BLANK, History
from farmd.mirror.protocol.orders import Accept, Promote
from farmd.mirror.protocol.state import MirrorPhase, MirrorState, PeerSync

STALE = "this copy is stale"
GIVE_UP = "`farmctl mirror resync NAME --give-up`"
"""farmd puts the mirror's name in the place of NAME."""
ONLY_IF_LATEST = "Only if they hold your latest data (a newly installed database has new dates, but no data)"


def denied(state: MirrorState, register: Register) -> Refused:
    """The register is not at this copy's generation: the arbiter has said so, or the peer's `Hello` shows it."""
    if register.generation == BLANK and (known := state.newer_peer) is not None:  # A new arbiter knows less.
        register = Register(known.generation, known.node)
    mine, registered = state.record.generation, register.generation
    if registered == BLANK:
        return Refused(
            "promote",
            "the arbiter knows nothing of this mirror yet, as after a change of the store",
            f"Promote the server that was primary last. Only if that is this server, or {state.peer_name} is lost for "
            "good, promote this node",
            Accept.STALE.word,
        )
    if mine.epoch > registered.epoch:
        return Refused(
            "promote",
            f"this copy has generation {mine}, the arbiter only knows {registered}: its register was restored from "
            "an older state, or belongs to another mirror",
            "Find out why. Only if this copy is the right one, promote this node",
            Accept.STALE.word,
        )
    peer, theirs = state.peer_name, state.peer_hello
    if theirs is not None and theirs.generation == mine == BLANK:
        cause = f"both copies are new or were given up, but the arbiter remembers generation {registered}"
        step = f"To keep all of this node's files, and overwrite those of {peer}, promote this node"
        return Refused("promote", cause, step, Accept.STALE.word)
    if (newer := state.newer_peer) is not None and not newer.consistent:
        step = (
            f"The copy of {peer} is newer, but half-synced. To keep it, promote {peer} with --accept inconsistent; "
            "to overwrite it, promote this node"
        )
    elif theirs is not None and theirs.generation == BLANK:
        step = f"{peer} was set up from scratch or gave up its copy, but may still have the files. {_look_first(state)}"
    elif theirs is not None:
        step = f"Promote {peer} instead. Only if you give its copy up, promote this node"
    elif mine == BLANK:
        step = (
            f"Let {peer} connect, and try again: it must run, and its port must be open. If neither copy counts then, "
            "the arbiter only remembers a removed mirror. "
            f"To overwrite the files of {peer} unseen, promote this node"
        )
    else:
        step = f"Start {peer} instead, and promote it. Only if it is lost for good, promote this node"
    return Refused(
        "promote",
        f"{STALE}: it has generation {mine}, the mirror's data is at {registered}, begun by "
        f"node {register.holder}. Whatever was acknowledged since {mine} would be lost",
        step,
        Accept.STALE.word,
    )


def restored(state: MirrorState) -> Refused:
    """This node's disk was restored to an earlier moment, as from a virtual machine's snapshot. The peer's was not."""
    peer, theirs = state.peer_name, state.peer_hello
    step = f"Promote {peer} instead"
    back = f"Only if you want to go back to that moment, first run {GIVE_UP} on {peer}, then promote this node"
    if theirs is None:
        step, back = f"Start {peer}, and promote it", "Only if it is lost for good, promote this node"
    if theirs is not None and not theirs.consistent:
        step = (
            f"The copy of {peer} is newer, but half-synced. To keep it, stop this node, so that no resync overwrites "
            f"that copy; then run `promote` on {peer}, and repeat it with the --accept that its refusal names"
        )
    return Refused(
        "promote",
        f"this copy was restored to an earlier moment. What {peer} has stored since then would be lost",
        f"{step}. {back}",
        Accept.STALE.word,
    )


def _look_first(state: MirrorState) -> str:
    """The next step beside a blank peer, whose directory may still have the newest files."""
    peer, word = state.peer_name, accept_for_blank_copies(state)
    return (
        f"First look at the files of {peer}: `status` there names their path. If they lack your latest data, "
        f"promote this node with `--accept stale`. {ONLY_IF_LATEST}, run {GIVE_UP} here, and "
        f"promote {peer} with `--accept {word}`: that deletes this node's files. To keep this node's files "
        f"and overwrite those of {peer}, promote this node"
    )


def peer_may_have_served(state: MirrorState) -> Refused:
    """The peer may have been primary while this node was down."""
    peer = state.peer_name
    if state.peer_hello is not None:
        return Refused(
            "promote",
            f"{peer} was set up from scratch or gave up its copy, and may have served without this node before that",
            _look_first(state),
            Accept.STALE.word,
        )
    return Refused(
        "promote",
        f"{peer} may have served without this node, and has not been heard since. What it acknowledged then would be "
        "lost",
        f"Start {peer}, and try again when it is connected. Only if it did not serve, or is lost for good, promote "
        "this node now",
        Accept.STALE.word,
    )


def half_synced(state: MirrorState, order: Promote) -> Refused:
    """This copy is a mixture of old and new files."""
    kept = "; its last consistent state is kept" if order.has_snapshot else ""
    peer = state.peer_name
    step = f"Start {peer} and let the resync end. Only if {peer} is lost for good, promote this node"
    if state.peer_hello is not None and state.peer_hello.generation == BLANK:
        step = f"{keep_whole_files(state, peer, 'this node')}. If they are missing or damaged, promote this node"
    elif state.peer_hello is not None and not state.peer_hello.consistent:
        theirs = "has a newer copy, which is half-synced, too" if state.newer_peer else "has no consistent copy either"
        step = f"First see the status of {peer}: it {theirs}. To go on with the copy here, promote this node"
    elif state.has_stale_peer:
        step = (
            f"This copy has writes that {peer} lacks. To lose them, promote {peer} with --accept stale; "
            "to keep them, promote this node"
        )
    elif state.peer_hello is not None:
        step = f"Promote {peer}: it then brings this copy up to date. Only if you give its copy up, promote this node"
    return Refused(
        "promote",
        f"this copy is half-synced: {state.why_half_synced}, so its files may be a mixture of old and new{kept}",
        step,
        (Accept.STALE if order.has_snapshot else Accept.INCONSISTENT).word,
    )


def keep_whole_files(state: MirrorState, blank_node: str, mixed_node: str) -> str:
    """The next step if one copy is blank and the other is half-synced. The blank one may be the only whole one."""
    return (
        f"The copy of {blank_node} is new or was given up, but may still have whole files: look at those first. "
        f"If they are all there, run {GIVE_UP} on {mixed_node}, and promote {blank_node} with "
        f"--accept {accept_for_blank_copies(state)}"
    )


def beside_half_synced(state: MirrorState) -> Refused:
    """This copy is blank, and the peer's is half-synced."""
    peer = state.peer_name
    return Refused(
        "promote",
        f"the copy of {peer} is half-synced, so its files may be a mixture of old and new",
        f"{keep_whole_files(state, 'this node', peer)}. If they are missing or damaged, see the status of {peer}",
    )


def differs(state: MirrorState) -> Refused:
    """A verify has found differences, and nobody has repaired them."""
    peer = state.peer_name
    return Refused(
        "promote",
        f"the last verify found that this copy differs from that of {peer}, which was primary. Files here may be "
        "damaged, and this copy may also be stale",
        "farmd cannot know which copy is right: look at both. Promote the node with the right one, and run "
        f"`farmctl mirror resync NAME` there. Only if this copy is the right one, or {peer} is lost for good, "
        "promote this node",
        Accept.STALE.word,
    )


def peer_touched(state: MirrorState) -> Refused:
    """Programs may have written to the peer's copy without the mirror."""
    cause, step = touched_advice(state)
    return Refused(
        "promote",
        f"{cause}. All that they wrote on {state.peer_name} would be lost, such as a database's commits",
        f"{step}. Only if you give up those writes, promote this node",
        Accept.STALE.word,
    )


def touched_advice(state: MirrorState) -> tuple[str, str]:
    """Which copy programs may have changed without the mirror, and how to keep their writes. Also for the status."""
    peer, is_both = state.peer_name, state.is_touched and state.touched_peer is not None
    touched, other = (peer, "this node") if state.touched_peer else ("this node", peer)
    cause = f"programs may have worked in {'both copies' if is_both else f'the copy of {touched}'} without the mirror"
    if state.peer_hello is None:
        return cause, f"Start {peer}, which may also have newer data. `status` then says how to keep what they wrote"
    if state.newer_peer or state.has_stale_peer:
        stale, newer = ("this node", peer) if state.newer_peer else (peer, "this node")
        if not is_both and touched == newer:
            return cause, f"Promote {newer}: its copy is the newer one"
        return cause, (
            f"Promoting {newer} discards what programs wrote on {stale}, whose copy is stale. "
            "If the application has run there, first save that copy; `farmctl mirror status` there names its path"
        )
    if is_both:
        step = "Find out where the application has run, and promote that node with --accept stale"
        return cause, f"{step}: that discards the other copy's changes"
    return cause, f"Promote {touched} to keep what they wrote, or {other} to discard it"


def blank(state: MirrorState) -> Refused:
    """This copy is new, or was given up."""
    if state.peer_hello is not None and state.peer_hello.generation == BLANK:
        return Refused(
            "promote",
            "nobody has said yet which server has the right files: both copies are new, or were given up",
            "Promote the server with the right files, which the other server then copies",
            accept_for_blank_copies(state),
        )
    return Refused(
        "promote",
        "this copy is new or was given up, so its files do not count",
        f"If {state.peer_name} has the right files, promote it. Only if the files here are right, promote this node",
        Accept.FIRST.word,
    )


def given_up_mixed(state: MirrorState, order: Promote) -> Refused:
    """This copy was given up while it was half-synced."""
    kept = "; its last consistent state is kept" if order.has_snapshot else ""
    return Refused(
        "promote",
        f"this copy was half-synced when it was given up, so its files may be a mixture of old and new{kept}",
        f"The files of {state.peer_name} may be whole: `status` there says how to keep them. Only if they are not, "
        f"or {state.peer_name} is lost for good, promote this node",
        (Accept.STALE if order.has_snapshot else Accept.INCONSISTENT).word,
    )


def accept_for_blank_copies(state: MirrorState) -> str:
    """The word for `--accept` while both copies are blank. A shared register remembers a mirror that has had data."""
    had_data = state.record.tally or (state.peer_hello is not None and state.peer_hello.tally)
    return (Accept.STALE if had_data and not state.settings.by_operator else Accept.FIRST).word


def peer_has_data(state: MirrorState) -> Refused:
    """This copy is blank, as on a new disk, and the peer's is not."""
    peer = state.peer_name
    return Refused(
        "promote",
        f"this copy is new or was given up, and {peer} has the mirror's data",
        f"Promote {peer}. As primary it overwrites this node's files. "
        f"To keep them and overwrite those of {peer} instead, first run {GIVE_UP} on {peer}.",
    )


def not_first(state: MirrorState) -> Refused:
    """`--accept first`, although the mirror has content."""
    return Refused(
        "promote",
        f"the mirror has content: this copy's generation is {state.record.generation}",
        "Leave out `--accept first`: it is only for a new mirror.",
    )


def peer_serves(state: MirrorState) -> Refused:
    """The peer is primary and connected."""
    peer = state.peer_name
    step = f"Run `switchover` on {peer}: it hands over without losing anything."
    if state.phase is not MirrorPhase.SECONDARY:
        step = (
            f"Wait until both are in sync, then run `switchover` on {peer}. Or demote {peer}, and lose what this copy "
            "lacks."
        )
    return Refused("promote", f"{peer} is primary", step)


def disk_hangs(state: MirrorState) -> Refused:
    """A data path still waits for this node's disk, and may yet change the copy."""
    return Refused("promote", "this node's disk hangs", f"See `dmesg`, and {mend_the_disk(state)}.")


def mend_the_disk(state: MirrorState) -> str:
    """The next step for a node that is not primary, and whose disk hangs."""
    if state.record.peer_stale and state.newer_peer is None:
        return f"repair that disk: {state.peer_name} may lack what was written here"
    return f"repair that disk, or promote {state.peer_name}"


def handed_over(state: MirrorState) -> Refused:
    """The peer was told to take over and has not answered yet."""
    if state.successor_awaits_arbiter:
        cause = f"{state.peer_name} was told to take over, and waits for the arbiter"
        return Refused("promote", cause, "Make sure that the arbiter answers: until then neither node can be promoted.")
    return Refused(
        "promote",
        f"{state.peer_name} was told to take over, and has not answered yet",
        f"Wait a moment. If no answer comes, stop {state.peer_name}, and try again. Only if you give up what programs "
        "may have written there, promote this node now",
        Accept.STALE.word,
    )


def not_handed_over(state: MirrorState) -> Refused:
    """The peer was lost while this node resigned."""
    return Refused(
        "swap",
        f"{state.peer_name} was lost before it could take over; nobody is primary now",
        "Promote this node again, or its peer when that is back.",
    )


def split(state: MirrorState, order: str) -> Refused:
    """Each copy may have writes that the other lacks."""
    hello = state.peer_hello or state.earlier_hello
    theirs = hello.history if hello else ()
    return Refused(
        order,
        f"split brain: this node has {listed(state.record.history)}; {state.peer_name} has {listed(theirs)}",
        f"Choose the side to give up. Demote it if it is primary, then run {GIVE_UP} there: its changes are lost.",
    )


def not_in_sync(state: MirrorState, order: str) -> Refused:
    """The order needs a peer in sync, and this primary has none."""
    step = "Wait for the end of the resync. `farmctl mirror status` shows its progress, or what holds it up."
    if state.peer_sync is PeerSync.NONE:
        step = "No resync runs: `farmctl mirror status` says why."
    return wrong_role(order, f"primary, and {state.peer_name} is not up to date", step)


def wrong_role(order: str, role: str, next_step: str) -> Refused:
    """A node in this role cannot carry out the order."""
    return Refused(order, f"this node is {role}", next_step)


def listed(history: History) -> str:
    """The last four generations of a history, newest last."""
    return ", ".join(str(entry.generation) for entry in history[-4:]) or str(BLANK)
