# SPDX-License-Identifier: Apache-2.0
"""What `recover` plans from what is left, what it needs to hear first, and the one cause that `status` names."""

import itertools
import json
from dataclasses import replace
from unittest.mock import MagicMock

import pytest

from farmd.base.findings.catalogue import recovery
from farmd.base.findings.catalogue.agent import DISK_HANGS
from farmd.base.findings.catalogue.consent import CONSENT_NEEDED, RISK_NOT_ACCEPTED
from farmd.base.findings.catalogue.members import FARM_NOT_STARTED, NO_LEASE_VOTERS_AWAY, NODE_FAILED
from farmd.base.findings.catalogue.mirrors import NO_PRIMARY, VOTER_IS_NEW
from farmd.base.findings.catalogue.modules import MODULE_WAITS
from farmd.base.findings.consent import require_consent
from farmd.control.operations.clients import Clients
from farmd.control.operations.progress import run
from farmd.control.operations.recover import steps
from farmd.control.operations.recover.consent import change_plan, consent_for, is_part_of
from farmd.control.operations.recover.plan import RecoveryChoices, RecoveryPlan, plan_recovery
from farmd.interfaces.cli.cluster.recover import recover
from farmd.interfaces.cli.consent import TerminalConsenter
from farmd.interfaces.cli.session import Session
from farmd.model.plans import Consent
from farmd.status.diagnosis import diagnose
from tests.raising import raises_kind

NODES = ("node1", "node2", "node3")
SOUND = {}
PRIMARY = {"role": "primary", "gate": "alone"}
STALE = {"promotion_refused": "replica-stale"}
UNRECORDED = {"promotion_refused": "arbiter-disagrees"}
MIXED = {"consistent": False, "half_synced": True}
REVERTIBLE = MIXED | {"has_snapshot": True}
NEW = {"consistent": False, "generation": "0"}
SPLIT = {"split": True}
CLAIMING = {"role": "claiming", "findings": [{"code": "arbiter-failed"}], "way_out": ""}
NEWER = {"newer": "this"}
OLDER = {"newer": "peer"}


def cluster(node1, node2, *, witness=True, more=()):
    """The verdict on two replicas of `db` and a witness. None is a node that is off."""
    given = zip(NODES, (node1, node2, SOUND if witness else None), strict=True)
    up = {node: replica for node, replica in given if replica is not None}
    first, *others = (status_of(node, up) for node in up)
    first["problems"] += [one.as_problem() for one in more]
    return diagnose(first, dict(zip(list(up)[1:], others, strict=True)))


def status_of(me, up):
    away = [node for node in NODES if node not in up]
    members = [
        {"name": node, "self": node == me, "voter": True, "groups": [], "state": "up" if node in up else "failed"}
        | {"role": "witness" if node == "node3" else "node", "last_heard_seconds": 0.0}
        for node in NODES
    ]
    status = {"farm": "f", "view": {"epoch": 1, "started": True}, "members": members, "rules": [], "groups": []}
    status |= {"lease": {"valid": len(up) > 1 and me != "node3"}, "pairs": {"db": list(NODES[:2])}}
    status |= {"profile": "exclusive", "exclusive": True, "delivery": "flood"}
    findings = [NODE_FAILED(node=node, port=1) for node in away]
    if me != "node3":
        serves = up[me].get("role") == "primary" and not up[me].get("restoring")
        mirror = {"name": "db", "role": "waiting", "generation": "2-a", "consistent": True, "in_sync": False, "why": ""}
        mirror |= {"arbiter": "voters:", "history": [], "peer": {"connected": set(NODES[:2]) <= up.keys()}}
        module = {"name": "db", "mode": "mirror", "wanted": True, "trouble": "", "way_out": "Promote it"}
        module |= {"state": "ALONE" if serves else "WAIT", "readiness": "Ready", "serving": serves, "waits_for": ""}
        status["mirrors"] = [mirror | up[me] | {"wanted": True, "serving": serves}]
        status["modules"] = [module | up[me]]
        findings += [] if serves else [MODULE_WAITS(module="db", cause="?"), NO_PRIMARY(mirror="db")]
        findings += [NO_LEASE_VOTERS_AWAY(me=me, away=away)] * (len(up) == 1)
    return status | {"problems": [one.as_problem() for one in findings]}


def planned(health, keep="", **choices):
    plan = plan_recovery(health, RecoveryChoices({"db": keep} if keep else {}, **choices))
    actions = ", ".join(f"{one.verb} {one.node} {one.accept}".strip() for one in plan.actions)
    return actions, "".join(one.kind for one in plan.losses), " ".join(plan.must_be_off)


@pytest.mark.parametrize(
    ("node1", "node2"),
    [
        (PRIMARY, {"role": "secondary"}),
        (PRIMARY, None),
        (PRIMARY, MIXED | {"role": "target"}),
        (None, {"way_out": ""}),
        (NEWER | {"way_out": ""}, STALE | OLDER),
        ({"wanted": False}, {"wanted": False}),
    ],
)
def test_a_cluster_that_serves_or_mends_itself_or_was_stopped_gets_no_plan(node1, node2):
    assert plan_recovery(cluster(node1, node2), RecoveryChoices()) == RecoveryPlan()


@pytest.mark.parametrize(
    ("node1", "node2", "keep", "expected"),
    [
        (None, STALE, "", ("promote node2 stale", "stale", "node1")),
        (None, REVERTIBLE, "", ("promote node2 stale", "reverted", "node1")),
        (None, MIXED, "node2", ("promote node2 inconsistent", "mixed", "node1")),
        (None, NEW, "node2", ("promote node2 first", "new-files", "node1")),
        (None, SOUND, "", ("promote node2", "", "node1")),
        (None, {"arbiter": "operator"}, "", ("promote node2 stale", "possible", "node1")),
        (None, UNRECORDED, "", ("promote node2 stale", "possible", "node1")),
        (NEW, UNRECORDED, "", ("promote node2 stale", "possible", "")),
        (STALE | OLDER, UNRECORDED | NEWER, "", ("promote node2 stale", "", "")),
        (STALE | OLDER, UNRECORDED | NEWER, "node1", ("give-up node2, promote node1 stale", "other-side", "")),
        (SPLIT, SPLIT | PRIMARY, "node2", ("give-up node1", "other-side", "")),
    ],
)
def test_the_plan_has_the_steps_the_loss_and_the_nodes_that_must_be_off(node1, node2, keep, expected):
    assert planned(cluster(node1, node2), keep) == expected


def test_without_quorum_only_a_primary_that_ran_alone_is_known_to_lose_nothing():
    assert planned(cluster(None, PRIMARY, witness=False)) == ("alone node2", "", "node1 node3")
    for replica in (SOUND, PRIMARY | {"gate": "peer"}, {"wanted": False}, {"barred": True}):
        assert planned(cluster(None, replica, witness=False))[1] == "possible"


def test_each_interruption_of_a_split_brain_leaves_a_plan_with_the_rest():
    steps = ["stop node2", "demote node2", "start node2", "give-up node2", "promote node1 stale"]
    stopped = {"wanted": False}
    for node1, node2, done in [
        (SPLIT, SPLIT | PRIMARY, 0),
        (SPLIT, SPLIT | PRIMARY | stopped, 0),
        (SPLIT, SPLIT | stopped, 2),
        (SPLIT, SPLIT, 3),
        (STALE, NEW, 4),
    ]:
        assert planned(cluster(node1, node2), "node1")[0] == ", ".join(steps[done:])


def test_the_application_is_held_before_anything_could_start_it_and_until_the_backup_is_there():
    actions, loss, _ = planned(cluster(None, MIXED, witness=False), restore=["db"])
    assert (actions, loss) == ("begin-restore node2, alone node2, promote node2 inconsistent", "backup")
    held = cluster(None, PRIMARY | {"restoring": True})
    assert planned(held) == planned(held, restore=["db"]) == ("", "", "")
    assert planned(held, restored=["db"]) == ("end-restore node2", "", "")
    assert planned(cluster(None, PRIMARY), restore=["db"]) == ("", "", "")


def test_only_the_word_that_the_data_are_restored_lets_a_new_mirror_be_backed_up():
    held = cluster(None, PRIMARY | {"backup": {"held": True}})
    assert planned(held) == ("", "", "")
    assert planned(held, restored=["db"]) == ("allow-backups node2", "", "")


@pytest.mark.parametrize(
    ("node1", "node2", "kind"),
    [
        (SPLIT, SPLIT | PRIMARY, recovery.REPLICA_NOT_CHOSEN),
        (None, MIXED, recovery.REPLICA_NOT_CHOSEN),
        (NEW, NEW, recovery.REPLICA_NOT_CHOSEN),
        (STALE, MIXED, recovery.REPLICA_NOT_CHOSEN),
        (None, None, recovery.ONLY_WITNESSES_LEFT),
        (None, STALE | {"peer": {"connected": True}}, recovery.MISSING_NODE_RUNS),
        (STALE | {"peer": {}}, STALE | {"peer": {}}, recovery.REPLICAS_NOT_CONNECTED),
        (None, CLAIMING, recovery.RECORD_UNREACHABLE),
        ({"disk_hangs": True}, STALE, recovery.REPLICA_UNUSABLE),
    ],
)
def test_it_does_nothing_where_it_would_have_to_guess(node1, node2, kind):
    plan = plan_recovery(cluster(node1, node2), RecoveryChoices())
    assert (plan.actions, [one.kind for one in plan.obstacles]) == ((), [kind])


def test_a_missing_node_that_answers_is_not_off_whatever_a_person_says():
    plan = plan_recovery(cluster(None, SOUND, witness=False), RecoveryChoices(), answering=["node3"])
    assert plan == RecoveryPlan(obstacles=(recovery.MISSING_NODE_RUNS(node="node3"),))


def test_no_plan_overrules_the_register_or_gives_a_replica_up_without_naming_a_loss():
    states = (None, SOUND, PRIMARY, STALE, UNRECORDED, MIXED, REVERTIBLE, NEW, SPLIT, SPLIT | PRIMARY)
    forced = 0
    for node1, node2, witness, keep in itertools.product(states, states[1:], (True, False), ("", *NODES[:2])):
        plan = plan_recovery(cluster(node1, node2, witness=witness), RecoveryChoices({"db": keep}))
        if any(one.accept or one.verb == "give-up" for one in plan.actions):
            forced += 1
            assert plan.losses, (node1, node2)
            assert ("node1" in plan.must_be_off) == (node1 is None)
    assert forced > 100


@pytest.mark.parametrize(
    ("consent", "kind"),
    [
        (Consent(yes=True), RISK_NOT_ACCEPTED),
        (Consent(True, ("off:node1", "loss:db")), RISK_NOT_ACCEPTED),
        (Consent(True, ("off:node1", "off:node3", "loss:other", "stale", "second-primary")), RISK_NOT_ACCEPTED),
        (Consent(False, ("off:node1", "off:node3", "loss:db")), CONSENT_NEEDED),
    ],
)
def test_a_script_must_name_each_missing_node_and_each_loss(consent, kind):
    plan = plan_recovery(cluster(None, SOUND, witness=False), RecoveryChoices())
    with raises_kind(kind):
        require_consent(change_plan(plan), consent)


def test_what_was_agreed_covers_the_rest_of_a_plan_but_not_another_loss():
    plan = plan_recovery(cluster(None, SOUND, witness=False), RecoveryChoices())
    assert is_part_of(replace(plan, actions=plan.actions[1:]), [plan])
    assert not is_part_of(plan_recovery(cluster(None, STALE), RecoveryChoices()), [plan])


@pytest.mark.parametrize(
    ("node1", "node2", "keep", "codes"),
    [
        (None, STALE, {}, [("stale", "second-primary")]),
        (STALE | OLDER, UNRECORDED | NEWER, {}, [("stale",)]),
        (STALE | OLDER, UNRECORDED | NEWER, {"db": "node1"}, [("newer-replica",), ("stale",)]),
    ],
)
def test_each_command_gets_only_the_codes_that_its_plan_stands_for(node1, node2, keep, codes):
    plan = plan_recovery(cluster(node1, node2), RecoveryChoices(keep))
    assert [consent_for(action, plan, NODES[:2]).accept for action in plan.actions] == codes


@pytest.mark.parametrize(
    ("node1", "node2", "options", "code"),
    [
        (None, SOUND, {"witness": False}, "no-lease"),
        (None, STALE, {}, "no-current-replica"),
        (None, {"promotion_refused": "replica-restored"}, {}, "no-current-replica"),
        (None, {"promotion_refused": "replica-unconfirmed"}, {}, "no-current-replica"),
        (None, REVERTIBLE, {}, "no-current-replica"),
        (NEW, NEW, {}, "no-current-replica"),
        (NEW, UNRECORDED, {}, "records-lost"),
        (None, CLAIMING, {"more": [VOTER_IS_NEW(wait_s=1)]}, "records-lost"),
        (SPLIT, SPLIT, {}, "split-brain"),
    ],
)
def test_status_and_alerts_name_one_cause_which_leads_to_recover(node1, node2, options, code):
    health = cluster(node1, node2, **options)
    assert [one["code"] for one in health.problems] == [code]
    assert [one.code for one in health.causes if one.impact == "down"] == [code]
    assert "`farmctl recover`" in health.remedy


@pytest.mark.parametrize(
    ("node1", "expected"), [(NEWER, ("alone node1", "", "")), (NEW, ("alone node2", "possible", ""))]
)
def test_voters_that_are_heard_but_take_the_cluster_for_new_are_no_quorum(node1, expected):
    statuses = dict(cluster(node1, SOUND).statuses)
    for node, status in statuses.items():
        status["lease"]["valid"] = False
        status["problems"] += [FARM_NOT_STARTED(me=node, unheard=[]).as_problem()] * (node != "node2")
    health = diagnose(statuses.pop("node2"), statuses)
    assert [one["code"] for one in health.problems] == ["records-lost"]
    assert planned(health) == expected


def test_an_outage_hides_no_disk_that_has_really_failed():
    health = cluster(None, SOUND, witness=False, more=[DISK_HANGS(mirror="db", cause="it hangs", limit_s=1, other=1)])
    assert [one["code"] for one in health.problems] == ["no-lease", "disk-hangs"]


@pytest.fixture
def farmd(monkeypatch):
    """A mock of the API, which shows `farmd.health` from node2."""
    farmd = MagicMock(health=cluster(None, STALE))
    farmd.status = lambda: MagicMock(node="node2", data=farmd.health.statuses["node2"])
    farmd.other_statuses = lambda *_: farmd.health.statuses
    farmd.last_write().data = {"at": None}
    off = MagicMock(**{"status.side_effect": OSError})
    monkeypatch.setattr(Clients, "client", lambda self: off if self.node == "node1" else farmd)
    monkeypatch.setattr(steps, "_STEADY_S", 0)
    return farmd


@pytest.mark.parametrize("returns", [True, False])
def test_no_data_is_given_up_if_the_missing_node_returns_while_the_person_thinks(farmd, tmp_path, returns):
    def agree(_):
        if returns:
            farmd.health = cluster(PRIMARY, MIXED | {"role": "target"})
        return Consent(True, ("off:node1", "loss:db"))

    farmd.order_module.side_effect = lambda *_: setattr(farmd, "health", cluster(None, PRIMARY))
    shown = []
    clients = Clients(tmp_path, consenter=MagicMock(consent_to=agree))
    run(steps.Recovery(clients, RecoveryChoices()).carry_out(5), shown.append)
    assert farmd.order_module.called == bool(shown[-1].answer["data"]["losses"]) == (not returns)


def test_a_person_is_asked_again_when_the_loss_turns_out_to_be_another(farmd, tmp_path, monkeypatch):
    typed = []

    def prompt(*_, **__):
        typed.append(("off:node1", "loss:db", "loss:db")[len(typed)])
        farmd.health = cluster(None, REVERTIBLE)
        return typed[-1]

    monkeypatch.setattr("sys.stdin", MagicMock())
    monkeypatch.setattr("typer.prompt", prompt)
    farmd.order_module.side_effect = lambda *_: setattr(farmd, "health", cluster(None, PRIMARY))
    recover(Session(tmp_path, consenter=TerminalConsenter(Consent())), wait=5)
    assert (len(typed), farmd.order_module.call_count) == (3, 1)


def test_a_dry_run_has_the_plan_with_its_codes_and_gives_no_command(farmd, tmp_path, capsys):
    recover(Session(tmp_path, json=True, consenter=TerminalConsenter(Consent(), is_dry_run=True)))
    plan = json.loads(capsys.readouterr().out)["data"]["plan"]
    assert [risk["code"] for risk in plan["risks"]] == ["off:node1", "loss:db", "recovery"]
    assert not farmd.order_module.called


@pytest.mark.parametrize(
    ("options", "kind"),
    [
        ({"off": ["node9"]}, recovery.UNKNOWN_NAME),
        ({"accept_loss": ["web"]}, recovery.UNKNOWN_NAME),
        ({"keep": ["db=node1"]}, recovery.UNKNOWN_NAME),
        ({"keep": ["node2"]}, recovery.KEEP_MALFORMED),
        ({"keep": ["db=node1", "db=node2"]}, recovery.OPTIONS_CONTRADICT),
        ({"restore": ["db"], "restored": ["db"]}, recovery.OPTIONS_CONTRADICT),
    ],
)
def test_wrong_options_are_refused(farmd, tmp_path, options, kind):
    with raises_kind(kind):
        recover(Session(tmp_path, consenter=TerminalConsenter(Consent())), **options)
