# SPDX-License-Identifier: Apache-2.0
"""All commands of farmctl. The help and the shell's completion need only this file."""

from __future__ import annotations

from typing import NamedTuple


class Listed(NamedTuple):
    """A command that the help shows."""

    place: str
    """`MODULE[:FUNCTION]` below this package. By default the function is named like the command's last word."""
    example: str = ""
    """The arguments of its example."""
    completes: str = ""
    """The kind of name that Tab offers as the first argument: `module`, `node`, `name` (either),
    `template` or `topic`.
    """


EVERY_DAY = {
    "status": "Show what is wrong, or all about a module or node.",
    "top": "Watch the traffic and health of all services and nodes.",
    "why": "Say why a node was lost, or a module moved or restarted.",
    "events": "Show what happened, newest last.",
    "logs": "Show farmd's log, an application's, or a module's.",
    "doctor": "Check whether this node is set up correctly.",
    "drain": "Give NODE no new clients, and wait until it has none left.",
    "undrain": "Give NODE new clients again.",
    "block": "Refuse a client or a network on all nodes.",
    "switchover": "Move a database to its standby, losing no data.",
    "recover": "End an outage that waits for your decision.",
    "help": "Explain a command, a problem's code or a topic.",
}
"""The commands that get a line of their own in `farmctl --help`."""

TASKS = {
    "Changes": ("deploy", "sync", "apply", "history", "rollback", "patch", "upgrade"),
    "Setting up": ("init", "invite", "join", "import"),
    "More about a": ("module", "node", "cluster", "mirror", "user"),
    "Tools": ("debug", "lab"),
}
"""The other top-level commands and groups, by their heading in `farmctl --help`."""

GROUPS = {
    "sync": "Publish this node's shared files to all nodes.",
    "import": "Move from keepalived: translate its files, then take its VIPs over.",
    "module": "Applications that farmd starts, watches and restarts.",
    "node": "One node: its share of the clients, its place in the cluster, its installation.",
    "cluster": "The whole cluster: backups, certificates and keys.",
    "mirror": "Directories replicated between two nodes. Needs root.",
    "user": "Who may use the console and the API from the network.",
    "debug": "Follow clients and packets, and test settings.",
    "lab": "A whole cluster on this machine, in network namespaces. Needs root.",
}

DEFAULT_VERBS = {"sync": "publish"}
"""The command that a group runs if none is named. The other groups print their help."""

COMMANDS = {
    "status": Listed("report.status", "postgresql", "name"),
    "top": Listed("top.command", "--clients"),
    "why": Listed("report.why", "last", "name"),
    "events": Listed("report.events", "postgresql --since 2h", "name"),
    "logs": Listed("logs", "postgresql --follow", "module"),
    "doctor": Listed("report.doctor", "--flood-test"),
    "drain": Listed("cluster.drain", "node2 --reason 'kernel update'", "node"),
    "undrain": Listed("cluster.drain", "node2", "node"),
    "block": Listed("block", "203.0.113.7 --for 1h"),
    "switchover": Listed("roles", "postgresql", "module"),
    "recover": Listed("cluster.recover", "--dry-run"),
    "help": Listed("help", "no-quorum", "topic"),
    "deploy": Listed("deploy", "./build --to /var/www/shop --canary 5"),
    "sync publish": Listed("sync", "/var/www -m 'new prices'"),
    "sync discard": Listed("sync", "--node node2"),
    "apply": Listed("cluster.configuration", "./cluster --dry-run"),
    "history": Listed("cluster.history", "release"),
    "rollback": Listed("cluster.history", "7"),
    "patch": Listed("cluster.patch", "--update --reboot"),
    "upgrade": Listed("cluster.upgrade", "./farmd_0.10.0_amd64.deb"),
    "init": Listed("cluster.init", "--vip 192.0.2.100 --port 80"),
    "invite": Listed("cluster.init"),
    "join": Listed("cluster.init", "192.0.2.1 TOKEN"),
    "import keepalived": Listed(
        "module.importing", "node1=/etc/keepalived/keepalived.conf node2=node2/keepalived.conf"
    ),
    "import take-over": Listed("module.importing", "from-keepalived"),
    "import rehearse": Listed("module.importing", "from-keepalived"),
    "module add": Listed("module.install", "nginx --vip 192.0.2.100", "template"),
    "module remove": Listed("module.install", "nginx", "module"),
    "module start": Listed("module.commands", "nginx", "module"),
    "module stop": Listed("module.commands", "nginx --node node2", "module"),
    "module restart": Listed("module.commands", "nginx", "module"),
    "module roll": Listed("module.commands", "nginx update --restart", "module"),
    "module run": Listed("module.run", "shop -- venv/bin/python manage.py shell", "module"),
    "module secret": Listed("module.secret", "shop --env-file shop.env", "module"),
    "module shell": Listed("module.run", "shop", "module"),
    "module import": Listed("module.database:import_dump", "shop shop.dump", "module"),
    "module password": Listed("module.database", "shop", "module"),
    "module maintenance": Listed("module.commands", "shop on", "module"),
    "module pause": Listed("module.commands", "postgresql", "module"),
    "module resume": Listed("module.commands", "postgresql", "module"),
    "module boot": Listed("module.commands", "nginx off", "module"),
    "module wait": Listed("module.commands", "nginx Ready --wait 60", "module"),
    "module drill": Listed("module.drill", "postgresql", "module"),
    "module backup": Listed("module.backup", "postgresql", "module"),
    "module restore": Listed("module.backup", "postgresql", "module"),
    "module undelete": Listed("module.undelete", "shop --since 2h", "module"),
    "module confirm": Listed("module.undelete", "shop", "module"),
    "module edit": Listed("module.authoring", "nginx", "module"),
    "module change": Listed("module.change", "postgresql --add-directory /srv/tablespace", "module"),
    "module new": Listed("module.authoring", "shop"),
    "module check": Listed("module.install", "./shop", "template"),
    "module package": Listed("module.authoring", "shop --output shop.safe", "module"),
    "module convert": Listed("module.authoring", "farm.safe"),
    "node weight": Listed("cluster.weight", "node3 50", "node"),
    "node promote": Listed("roles", "postgresql --node node2", "module"),
    "node leave": Listed("cluster.drain", "node2 --within 5m", "node"),
    "node remove": Listed("cluster.members", "node3", "node"),
    "node replace": Listed("cluster.members", "node3", "node"),
    "node reload": Listed("cluster.drain"),
    "node firewall": Listed("cluster.firewall", "--open"),
    "node bgp": Listed("cluster.bgp", "frr --as 65001 --router 192.0.2.1 --router-as 65000"),
    "node version": Listed("help", "--node all"),
    "node install": Listed("cluster.install"),
    "node uninstall": Listed("cluster.install", "--purge"),
    "cluster confirm": Listed("cluster.configuration"),
    "cluster export": Listed("cluster.configuration", "./cluster"),
    "cluster backup": Listed("cluster.backup", "--to sftp:backup.example.com:/srv/restic/shop"),
    "cluster restore": Listed("cluster.backup", "--from sftp:backup.example.com:/srv/restic/shop"),
    "cluster tiebreaker": Listed("cluster.members", "etcd://192.0.2.9:2379"),
    "cluster metrics": Listed("cluster.metrics", "on"),
    "cluster certbot": Listed("certbot", "-d www.example.com --console"),
    "cluster certificate": Listed("cluster.certificate", "fullchain.pem privkey.pem"),
    "cluster rekey": Listed("cluster.members"),
    "cluster keygen": Listed("files", "farm.key"),
    "mirror keygen": Listed("mirror.commands", "db --out keys"),
    "mirror create": Listed(
        "mirror.commands", "db --directory /srv/db --number 1 --listen 192.0.2.1:7800 --peer 192.0.2.2:7800 --keys keys"
    ),
    "mirror start": Listed("mirror.commands", "db"),
    "mirror stop": Listed("mirror.commands", "db"),
    "mirror remove": Listed("mirror.commands", "db"),
    "mirror demote": Listed("mirror.commands", "db"),
    "mirror resync": Listed("mirror.commands", "db --no-wait"),
    "mirror verify": Listed("mirror.commands", "db --repair"),
    "mirror diff": Listed("mirror.commands", "db"),
    "mirror cover": Listed("mirror.commands"),
    "user list": Listed("cluster.user:list_users"),
    "user add": Listed("cluster.user", "ops --role control"),
    "user password": Listed("cluster.user", "ops"),
    "user role": Listed("cluster.user", "ops admin"),
    "user token": Listed("cluster.user", "monitoring --role monitor"),
    "user remove": Listed("cluster.user", "ops"),
    "debug explain": Listed("report.explain", "203.0.113.7"),
    "debug trace": Listed("report.trace", "--client 203.0.113.7"),
    "debug counters": Listed("report.counters", "--node all"),
    "debug support": Listed("report.support"),
    "debug check-config": Listed("files", "/etc/farmd/farm.toml"),
    "debug notify": Listed("report.why"),
    "lab demo": Listed("lab"),
    "lab up": Listed("lab", "--nodes 3"),
    "lab add": Listed("lab", "--package farmd.deb"),
    "lab down": Listed("lab"),
    "lab status": Listed("lab"),
    "lab kill": Listed("lab", "node2"),
    "lab stop": Listed("lab", "node2"),
    "lab freeze": Listed("lab", "node2"),
    "lab thaw": Listed("lab", "node2"),
    "lab start": Listed("lab", "node2"),
    "lab cut": Listed("lab", "node1 node2"),
    "lab split": Listed("lab", "node1 node2,node3"),
    "lab heal": Listed("lab"),
    "lab exec": Listed("lab:execute", "node1 ip address"),
    "lab power": Listed("lab", "node2 off"),
    "lab link-down": Listed("lab", "node3"),
    "lab link-up": Listed("lab", "node3"),
}
"""All commands, in the order of the help."""


SYNONYMS = {
    "failover": "switchover",
    "nodes": "status",
    "services": "status",
    "health": "status",
    "list": "status",
    "show": "status",
    "maintenance": "drain",
    "reboot": "patch",
    "export": "cluster export",
    "ban": "block",
    "unblock": "block",
    "undo": "rollback",
    "uncordon": "undrain",
    "cordon": "drain",
}
"""Words that people know from other tools, and the command that farmctl suggests for each."""


def implementation_of(path: str) -> tuple[str, str]:
    """Return the module and the name of the function that carries out a command."""
    module, _, function = COMMANDS[path].place.partition(":")
    return f"farmd.interfaces.cli.{module}", function or path.split()[-1].replace("-", "_")
