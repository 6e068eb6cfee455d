# SPDX-License-Identifier: Apache-2.0
"""Finds the rules that send a database's clients to several nodes, each of which has data of its own."""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatch

from farmd.base.findings.catalogue.databases import DATABASE_ON_ALL_NODES, RULE_SPREADS_DATABASE
from farmd.base.findings.finding import Finding
from farmd.config.farm.values import FarmConfig
from farmd.config.module.values import ModuleConfig
from farmd.model.database_ports import DATABASE_PORTS
from farmd.model.network.rules import Protocol, Rule
from farmd.modules.templates import catalogue

_PROXIES = ("haproxy", "nginx", "pgbouncer", "pgpool*", "proxysql", "maxscale", "mysqlrouter")
"""Units that listen at a database's port, and keep no data."""


def spread_databases(config: FarmConfig) -> Iterator[Finding]:
    """Yield a finding for each rule of `config` that spreads a database which is not declared fit for that."""
    return (finding for _, finding in _spreading_rules(config))


def refuse_spread_databases(before: FarmConfig, after: FarmConfig) -> None:
    """Raise Refused if `after` spreads a database that `before` does not. What runs already may stay."""
    if len(after.nodes) < len(before.nodes):  # Weights that have kept it on one node say nothing about a single node.
        return
    known = {(rule.vip, rule.port) for rule, _ in _spreading_rules(before)}
    for rule, finding in _spreading_rules(after):
        if (rule.vip, rule.port) not in known:
            raise RULE_SPREADS_DATABASE.error(**finding.values, port=rule.port)


def _spreading_rules(config: FarmConfig) -> Iterator[tuple[Rule, Finding]]:
    modules = {module.name: module for module in config.modules}
    for rule in config.rules:
        if rule.protocol is not Protocol.TCP or not _has_several_servers(config, rule):
            continue
        if module := modules.get(config.groups[rule.group].name):
            database = _undeclared_database(module, rule.port)
            declaration = f"`replicated = [{rule.port}]` or `disposable = [{rule.port}]` into module {module.name}"
        else:
            database = "" if rule.name in config.declared_rules else DATABASE_PORTS.get(rule.port, "")
            declaration = "`replicated = true` or `disposable = true` into the rule"
        if database:
            group = config.groups[rule.group].name
            yield rule, DATABASE_ON_ALL_NODES(rule=rule.place, database=database, declaration=declaration, group=group)


def _has_several_servers(config: FarmConfig, rule: Rule) -> bool:
    """Return whether several nodes get the clients of `rule`. A cluster of one node counts, because others will join.

    A module with one owner has no weights.
    """
    serving = sum(weight > 0 for weight in config.weights[rule.group].values())
    return serving >= min(2, len(config.nodes))


def _undeclared_database(module: ModuleConfig, port: int) -> str:
    """Return the name of the database that each node of `module` has at `port`; "" for none, or a declared one."""
    if str(port) in (*module.disposable, *module.replicated):
        return ""
    units = [unit.removesuffix(".service") for unit in module.services]
    if len(units) == 1 and catalogue.is_database(units[0]):  # Whatever its port is.
        return units[0]
    is_proxy = any(fnmatch(unit, pattern) for unit in units for pattern in _PROXIES)
    if is_proxy and not any(map(catalogue.is_database, units)):
        return ""
    return DATABASE_PORTS.get(port, "")
