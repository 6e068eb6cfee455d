# SPDX-License-Identifier: Apache-2.0
"""Which long tests are about which part of the repository.

`lab/sync` stands for `tests/lab/test_sync.py`, `lab/route*` for several files, `sim/*` for a folder, and `*` for all.
The longest key that fits a path counts. A path without a key picks all tests.
"""

_MEMBERSHIP = (
    "sim/* lab/administrator lab/drained lab/faults lab/long_connections lab/newfarm lab/notice lab/numbers "
    "lab/previous_release lab/serving lab/shapes lab/timing lab/votes servers/cluster servers/pair "
    "servers/power servers/previous"
)
_PACKETS = (
    "packet/* native/* lab/balancing* lab/delivery lab/faults lab/nat lab/notice lab/quic lab/rules "
    "lab/serving lab/upgrade servers/reference_site servers/strict_switch "
    "servers/refusing lab/edge"
)
_NETWORK = (
    "lab/bgp lab/cut_off lab/delivery lab/external lab/floating lab/guests lab/host lab/nat lab/neighbours "
    "lab/large_frames servers/unseen_faults "
    "lab/probes lab/provider_ip lab/route* servers/bgp servers/firewall servers/network_managers "
    "servers/private_ports servers/rented servers/strict_switch lab/edge lab/full_link"
)
_BALANCING = "sim/balancing/* metrics/* lab/balancing* lab/deploy servers/sites servers/reference_site"
_MODULES = (
    "sim/joint/* lab/deploy lab/kubernetes_* lab/light lab/module* lab/patroni lab/provider_ip lab/routed "
    "servers/catalogue servers/command_checks servers/modules servers/ocf servers/safekit servers/services "
    "servers/sites servers/wordpress servers/maintenance"
)
_DATABASES = (
    "servers/adding servers/database servers/deciding servers/footprint servers/fronted servers/growth "
    "servers/guard_mount servers/held_writes servers/image servers/interrupted_resync servers/major_upgrade "
    "servers/new_disk servers/ordinary_services servers/postgresql_layouts servers/ready_mirrors "
    "servers/recover servers/restored servers/shutdown servers/standby_drill servers/two_mirrors servers/run_out "
    "servers/backups servers/file_users servers/total_loss servers/updates servers/wrong_settings servers/libvirt "
    "servers/spare* servers/data_at_risk servers/durable_databases servers/giving_back servers/configuration_guards "
    "servers/cluster_backup"
)
_SHARED_PATHS = (
    "lab/deploy lab/sync servers/application* servers/caddy servers/deployments servers/sync servers/wordpress "
    "servers/compose* servers/upload* servers/migrations"
)
_CHANGES = "lab/apply lab/reload lab/rules lab/timing lab/undo lab/upgrade"
_JOINING = "lab/nodes lab/numbers servers/cluster servers/joining servers/pair"
_PACKAGE = (
    "lab/previous_release lab/service_file servers/ansible servers/distribution_upgrade servers/install_* "
    "servers/package servers/previous* servers/repositories servers/second_python servers/updates"
)
_CONSOLE = "browser/* lab/nodes servers/console*"
_DIAGNOSIS = (
    "servers/unseen_faults "
    "metrics/* released/* lab/doctor lab/stories servers/monitoring servers/recover servers/healing "
    "servers/false_alarms"
)

SUBJECTS = {
    # What all others stand on.
    "farmd/__init__.py": _PACKAGE,
    "farmd/base": "*",
    "farmd/model": "*",
    "farmd/config": f"{_CHANGES} {_MODULES} released/* lab/keepalived servers/keepalived",
    "farmd/config/keepalived": "lab/keepalived servers/keepalived",
    "farmd/config/mirror": f"{_DATABASES} mirror/* released/*",
    "farmd/config/safekit": "servers/safekit",
    "farmd/status/diagnosis": f"{_DIAGNOSIS} browser/stage lab/balancing lab/host",
    "farmd/base/findings": f"{_DIAGNOSIS} browser/stage lab/balancing lab/host",
    "farmd/lab": "lab/* servers/power servers/cluster servers/reference_site browser/ways metrics/*",
    # The farm.
    "ebpf": f"{_PACKETS} lab/trace servers/compose servers/libvirt*",
    "cext": f"{_PACKETS} mirror/* checksum/* lab/sync",
    "cext/mirror": f"{_DATABASES} mirror/*",
    "cext/checksum": f"{_SHARED_PATHS} checksum/* mirror/*",
    "farmd/cluster/filter": f"{_PACKETS} servers/libvirt*",
    "farmd/cluster": f"{_MEMBERSHIP} {_PACKETS} {_CHANGES} {_NETWORK}",
    "farmd/modules/proxy": "servers/reference_site servers/proxy servers/proxied_apache "
    "servers/proxy_upgrade servers/host_*",
    "farmd/cluster/blocking": "servers/refusing lab/blocks",
    "farmd/cluster/balancing": _BALANCING,
    "farmd/status/traffic": f"{_BALANCING} browser/pages",
    "farmd/host": f"{_NETWORK} {_MODULES} lab/balancing servers/transient_units servers/updates",
    # Applications and their data.
    "farmd/modules": f"{_MODULES} {_DATABASES} servers/application_jobs",
    "farmd/modules/databases": "servers/application_databases servers/migrations",
    "farmd/modules/apps": "servers/application* servers/upload_application servers/leaving servers/removals",
    "farmd/modules/compose": "servers/compose* servers/upload_stack",
    "farmd/modules/libvirt": "servers/libvirt*",
    "farmd/files/upload_folders": "lab/upload_* servers/upload* servers/wordpress",
    "farmd/modules/checks": f"{_MODULES} lab/floating lab/keepalived",
    "farmd/mirror": f"{_DATABASES} mirror/* sim/mirror/* sim/joint/*",
    "farmd/_mirrorfs.pyi": "",
    "farmd/py.typed": "",
    "farmd/metrics.py": "metrics/*",
    "farmd/status": _DIAGNOSIS,
    "farmd/control": _CHANGES,
    "farmd/files": _SHARED_PATHS,
    "farmd/interfaces": _CONSOLE,
    "farmd/mirror/sandbox": "mirror/trial servers/backups servers/standby_drill servers/wrong_settings "
    "servers/containers servers/compose_drill",
    "farmd/files/shared_paths": f"{_SHARED_PATHS} sim/joint/*",
    "farmd/registers": (
        "sim/registers sim/store_change sim/joint/* mirror/arbiter lab/votes servers/deciding "
        "servers/registers servers/stores"
    ),
    "farmd/files/copying": f"{_SHARED_PATHS} checksum/* mirror/* sim/mirror/*",
    "farmd/cluster/node_tls": f"{_SHARED_PATHS} mirror/tls servers/database servers/registers",
    # The daemon.
    "farmd/daemon": "lab/* servers/* browser/* metrics/* sim/joint/* sim/operations/* released/*",
    "farmd/daemon/accounts": _CONSOLE,
    "farmd/daemon/planned_work": f"{_CONSOLE} servers/cluster servers/previous servers/standby_drill servers/spare*",
    "farmd/daemon/reports": f"{_CONSOLE} {_DIAGNOSIS}",
    "farmd/daemon/api": f"{_CONSOLE} released/* lab/api_pages lab/shortage",
    "farmd/daemon/changes": f"{_CHANGES} {_JOINING} lab/module_add",
    "farmd/daemon/membership": f"{_MEMBERSHIP} {_JOINING} servers/leaving",
    "farmd/daemon/mirrors": f"{_DATABASES} mirror/supervised",
    "farmd/daemon/modules": f"{_MODULES} {_DATABASES} {_SHARED_PATHS} servers/proxy servers/leaving servers/removals",
    "farmd/daemon/network": f"{_NETWORK} {_BALANCING} lab/drained lab/long_connections lab/notice servers/proxy",
    "farmd/control/access": f"{_CONSOLE} servers/application_access",
    "farmd/control/joining": _JOINING,
    "farmd/status/metrics": "metrics/* servers/monitoring",
    "farmd/control/revisions": f"{_CHANGES} released/*",
    "farmd/status/stories": "lab/stories servers/false_alarms servers/database servers/data_at_risk",
    # Around the daemon.
    "farmd/client.py": f"{_CONSOLE} {_CHANGES} released/* lab/api_pages",
    "farmd/interfaces/cli": (
        f"{_JOINING} {_SHARED_PATHS} released/* lab/apply lab/demo lab/doctor lab/drained lab/lab "
        "lab/module_add servers/adding servers/manual servers/recover"
    ),
    "farmd/control/operations": (
        f"{_SHARED_PATHS} {_JOINING} lab/apply lab/drained lab/keepalived lab/module* lab/undo servers/adding "
        "servers/console servers/growth servers/keepalived servers/previous servers/recover sim/operations/* "
        "servers/libvirt lab/operation_line"
    ),
    "farmd/interfaces/console": _CONSOLE,
    "farmd/interfaces/web": f"{_CONSOLE} servers/joining servers/application_access",
    "farmd/interfaces/doctor": "lab/doctor lab/timing",
    "farmd/cluster/trace": "lab/trace",
    "farmd/control/install": _PACKAGE,
    "packaging": f"{_PACKAGE} metrics/* servers/monitoring",
    # Tests type the commands of these pages.
    "README.md": "servers/manual",
    "docs": (
        "lab/api_pages metrics/promtool servers/bgp servers/caddy servers/fronted servers/major_upgrade "
        "servers/manual servers/ready_mirrors servers/sync servers/updates servers/wordpress servers/backups "
        "servers/cluster_backup "
        "servers/total_loss servers/applications servers/upload_wordpress servers/containers servers/refusing "
        "servers/proxy servers/host_names servers/own_certificates servers/patch"
    ),
    "examples": ("metrics/* servers/ansible servers/manual servers/monitoring servers/safekit servers/wordpress"),
    # No long test reads these.
    "docs/design": "",
    "docs/explain": "",
    ".github": "",
    ".clang-format": "",
    ".gitignore": "",
    "ARCHITECTURE.md": "",
    "CHANGELOG.md": "",
    "CONTRIBUTING.md": "",
    "LICENSE": "",
}
