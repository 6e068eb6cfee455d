# SPDX-License-Identifier: Apache-2.0
"""Problems and refusals about databases whose commits a failover would lose, or that each node would have apart."""

from farmd.base.findings.finding import data_risk, error, refusal, warning

_GUIDE = "replication"
_OR_CACHE = "If it is only a cache, name its port in `disposable` with `farmctl module edit {module}`"

COMMITS_NOT_SYNCED = error(
    "commits-not-synced",
    "module {module} would lose commits in a failover, because the database has {settings}",
    "Let the database sync each commit, and farmd sees that within a minute. " + _OR_CACHE,
    runbook=_GUIDE,
)
DATA_ONLY_IN_MEMORY = error(
    "data-only-in-memory",
    "module {module} would lose its data even in a switchover or a restart, because the database has {settings}",
    "Let the running database write each commit to its disk: see `farmctl help databases`. " + _OR_CACHE,
    runbook="databases#redis-and-valkey",
)
COMMIT_SYNC_UNKNOWN = warning(
    "commit-sync-unknown",
    "module {module} may lose commits in a failover: farmd cannot tell whether the database syncs each commit",
    "Let root ask the database on this node without a password prompt",
    runbook=_GUIDE,
)
COMMIT_SYNC_NOT_ASKED = COMMIT_SYNC_UNKNOWN.variant(
    remedy='Check that yourself. With ack = "strict" and without an image, it is enough that it writes each commit'
)
NOT_MADE_DURABLE = refusal(
    "not-made-durable",
    "{unit}",
    "a failover would lose its commits, and farmd cannot change that: {cause}",
    "Fix that, or change its settings yourself: see `farmctl help databases`. If it is only a cache, declare its port "
    "disposable",
    runbook="databases#redis-and-valkey",
)

DATABASE_ON_ALL_NODES = data_risk(
    "database-on-all-nodes",
    "rule {rule} spreads the clients of {database} over all nodes, so each would write to a database of its own",
    "Run it on one node at a time: `farmctl module add TEMPLATE --with NODE`. If all nodes serve the same data, or it "
    "is only a cache, write {declaration}",
    runbook=_GUIDE,
)
DATABASE_SPREAD = refusal(
    "database-spread",
    "port {port}",
    "it would spread the clients of {database} over all nodes, and each would write to a database of its own",
    "{step}",
    runbook=_GUIDE,
)
RULE_SPREADS_DATABASE = DATABASE_SPREAD.variant(remedy=DATABASE_ON_ALL_NODES.remedy)
MODULE_SPREADS_DATABASE = DATABASE_SPREAD.variant(
    remedy="Take the database's own template, or `mirror`, with --with NODE. If all nodes serve the same data, add "
    "--replicated {port}. For a cache, add --disposable {port}"
)
INIT_SPREADS_DATABASE = DATABASE_SPREAD.variant(
    remedy="Leave that port out: `farmctl module add TEMPLATE --with NODE` opens it later. If all nodes serve the same "
    "data, or it is only a cache, `farmctl module add farm` does with --replicated {port} or --disposable {port}"
)
STACK_DATA_ON_EACH_NODE = data_risk(
    "stack-data-on-each-node",
    "each node of module {module} keeps {places} for itself, so what is written there reaches no other, and no backup",
    "Move a database to a module with --with NODE. Else name them in `uploads`, or for a cache in `disposable`, "
    "with `farmctl module edit {module}`",
    runbook="containers",
)
