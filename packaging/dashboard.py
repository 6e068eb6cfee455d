# SPDX-License-Identifier: Apache-2.0
"""Generates the Grafana dashboard with Grafana's foundation SDK: `python packaging/dashboard.py`.

In the queries, `{@}` stands for the chosen jobs and farms, and `[@]` for Grafana's rate interval.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import count
from pathlib import Path
from string import ascii_uppercase

from grafana_foundation_sdk.builders import common, dashboard, prometheus, stat, statetimeline, table, timeseries
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models import common as looks
from grafana_foundation_sdk.models import dashboard as model
from grafana_foundation_sdk.models.prometheus import PromQueryFormat
from grafana_foundation_sdk.models.table import Options as TableOptions

FILE = Path(__file__).parents[1] / "farmd/status/metrics/files/farm-overview.json"
_SOURCE = looks.DataSourceRef(type_val="prometheus", uid="${datasource}")
_SERVICE = '{@,service=~"$service"}'
_TRAFFIC = '{@,service=~"$service",node=~"$member"}'
_NODE = '{@,node=~"$member"}'
_MEMBER = '{@,member=~"$member"}'
_RESPONSES = "farm_service_response_duration_seconds"
_SOURCES = "farm_verdict_sources{@}"
_BELIEVED = f"and on (job, instance) ({_SOURCES} == on (farm) group_left () max by (farm) ({_SOURCES}))"
"""Keeps what the nodes say that know most. One that is cut off would call everything down."""
_SERVICE_COLOURS = {"served": "green", "maintenance": "blue", "stopped": "blue", "at-risk": "orange", "down": "red"}
_MEMBER_COLOURS = {
    "up": "green",
    **dict.fromkeys(("draining", "drained", "left"), "blue"),
    **dict.fromkeys(("joining", "unheard"), "orange"),
    **dict.fromkeys(("unfit", "unseen", "failed"), "red"),
}
"""The worst last: that one is shown where nodes disagree."""
_BY_NODE = "{{service}} on {{node}}"


def text() -> str:
    """Return the dashboard as JSON."""
    board = (
        dashboard.Dashboard("Farm overview")
        .uid("farmd-overview")
        .description("Whether farmd's services are served, and what their clients get.")
        .tags(["farmd"])
        .refresh("30s")
        .time("now-3h", "now")
        .tooltip(model.DashboardCursorSync.CROSSHAIR)
        .with_variable(dashboard.DatasourceVariable("datasource").label("Data source").type("prometheus"))
        .with_variable(_variable("job", "Job", "farm_up"))
        .with_variable(_variable("farm", "Farm", 'farm_up{job=~"$job"}'))
        .with_variable(_variable("service", "Service", "farm_service_state{@}"))
        .with_variable(_variable("member", "Node", "farm_member_info{@}"))
    )
    for name, colour, title, counter in (
        ("Node failures", "red", "A node has failed", 'farm_membership_changes_total{@,reason="failure"}'),
        ("Failovers and switchovers", "orange", "A service has moved to {{node}}", "farm_module_takeovers_total{@}"),
        ("Deployments", "blue", "Deployment ({{kind}})", "farm_deployments_total{@}"),
    ):
        labels = "farm, node" if "{{node}}" in title else "farm, kind"
        # Over days, Grafana takes larger steps than it is told. A fixed range would miss what lies between them.
        expression = _expanded(f"max by ({labels}) (changes({counter}[@])) > 0")
        note = dashboard.AnnotationQuery().name(name).datasource(_SOURCE).icon_color(colour).expr(expression)
        board.annotation(note.step("30s").title_format(title).tag_keys("farm"))
    ids = count(1)
    for panel in _open_panels():
        board.with_panel(panel.id(next(ids)).datasource(_SOURCE))
    for title, panels in _folded_rows().items():
        row = dashboard.Row(title).id(next(ids)).collapsed(True)
        for panel in panels:
            row.with_panel(panel.id(next(ids)).datasource(_SOURCE))
        board.with_row(row)
    built = board.build()
    for made in built.panels or ():
        if isinstance(made, model.Panel) and isinstance(made.options, TableOptions):
            made.options.footer = None  # The SDK always adds one, and Grafana's current schema has none.
    return JSONEncoder(sort_keys=True, indent=1).encode(built) + "\n"


def _open_panels() -> list[stat.Panel | table.Panel | timeseries.Panel | statetimeline.Panel]:
    columns = {"impact": "Impact", "code": "Cause", "member": "Node", "service": "Service", "farm": "Farm"}
    organized = {
        "excludeByName": {"Time": True, "Value": True},
        "indexByName": {label: place for place, label in enumerate(columns)},
        "renameByName": columns,
    }
    causes = _query(f"max by ({', '.join(columns)}) (farm_cause{{@}} {_BELIEVED})", "")
    return [
        _tiles(
            "Is it served?",
            "The verdict of farmctl status on each service.",
            f"max by (farm, service) ({_numbered('farm_service_state' + _SERVICE, _SERVICE_COLOURS)})",
            _SERVICE_COLOURS,
        ),
        _tiles(
            "Would it survive a failure?",
            "Whether each service would go on by itself, whichever one node failed now.",
            f"min by (farm, service) (farm_service_survives_failure{_SERVICE} {_BELIEVED})",
            {"no": "orange", "yes": "green"},
        ),
        table.Panel()
        .title("Problems")
        .description("Each cause once, with the node at fault. farmctl help CAUSE has the remedy.")
        .with_target(causes.instant().format(PromQueryFormat.TABLE))
        .with_transformation(model.DataTransformerConfig(id_val="organize", options=organized))
        .no_value("-")
        .span(24)
        .height(5),
        _graph(
            "Traffic",
            "Answered requests over TCP. Bytes, also those of UDP, are in the first folded row.",
            "reqps",
            {_BY_NODE: _rate(f"{_RESPONSES}_count")},
        )
        .stacking(common.StackingConfig().mode(looks.StackingMode.NORMAL))
        .fill_opacity(30),
        _graph(
            "Response time",
            "95 % of the requests had the first byte of their answer within this time.",
            "s",
            {_BY_NODE: f"histogram_quantile(0.95, {_rate(f'{_RESPONSES}_bucket', ', le')}) >= 0"},
        ),
        _graph(
            "Errors",
            "The part of the answers that had an HTTP status of 5xx.",
            "percentunit",
            {_BY_NODE: f"clamp_max({_rate('farm_service_errors_total')} / ({_rate(f'{_RESPONSES}_count')} > 0), 1)"},
        ).axis_soft_max(0.05),
        _states(
            "Nodes",
            "The state of each node, as the majority sees it.",
            _query(
                f"max by (farm, member) ({_numbered('farm_member_state' + _MEMBER, _MEMBER_COLOURS)})", "{{member}}"
            ),
            _MEMBER_COLOURS,
        ),
        _states(
            "Mirrors",
            "Whether each mirror has a primary, and a standby that is in sync.",
            _query("max by (farm, mirror) (farm_mirror_serving{@} * (1 + farm_mirror_in_sync{@}))", "{{mirror}}"),
            {"no primary": "red", "standby behind": "orange", "in sync": "green"},
        ),
    ]


def _folded_rows() -> dict[str, list[timeseries.Panel]]:
    requests = f"rate({_RESPONSES}_count{_SERVICE}[@])"
    buckets = f'max by (farm, group, member) (farm_member_buckets{{@,group=~"$service"}} {_BELIEVED})'
    phases = "sum by (phase) (increase(farm_failover_duration_seconds_%s{@}[@]))"
    of_farmd = f"* on (job, instance) group_left (node) farm_build_info{_NODE}"
    trouble = {
        "leases lost": "farm_leases_lost_total",
        "engine stalls": "farm_engine_stalls_total",
        "engines lost": "farm_engines_lost_total",
        "send errors": "farm_engine_send_errors_total",
        "mirror stalls": "farm_mirror_stalls_total",
        "mirror agents lost": "farm_mirror_agents_lost_total",
    }
    return {
        "Traffic in detail": [
            _graph(
                "Data",
                "TCP and UDP data, without headers.",
                "Bps",
                {
                    f"{_BY_NODE}, in": _rate("farm_service_received_bytes_total"),
                    f"{_BY_NODE}, out": _rate("farm_service_sent_bytes_total"),
                },
            ),
            _graph(
                "New connections and resets",
                "Accepted TCP connections, and resets sent to clients.",
                "cps",
                {
                    _BY_NODE: _rate("farm_service_connections_total"),
                    f"{_BY_NODE}, resets": _rate("farm_service_resets_total"),
                },
            ),
            _graph(
                "Waiting requests",
                "Requests without an answer. They pile up on a node that hangs.",
                "short",
                {_BY_NODE: f"farm_service_waiting_requests{_TRAFFIC}"},
            ),
            _graph(
                "Assigned share",
                "The part of the clients that each node is meant to get.",
                "percentunit",
                {"{{group}} on {{member}}": f"{buckets} / on (farm) group_left () max by (farm) (farm_buckets{{@}})"},
            ),
            _graph(
                "Measured share",
                "The part of the requests that each node has answered.",
                "percentunit",
                {_BY_NODE: f"{requests} / on (farm, service) group_left () (sum by (farm, service) ({requests}) > 0)"},
            ),
            _graph(
                "Open connections",
                "A drain waits for the held ones, whose clients have moved away.",
                "short",
                {
                    "{{member}}": f"max by (farm, member) (farm_member_connections{_MEMBER})",
                    "{{member}}, held": f"max by (farm, member) (farm_member_held_connections{_MEMBER})",
                },
            ),
        ],
        "Applications and shared paths": [
            _graph(
                "Failing checks",
                "How many checks of a module fail on each node.",
                "short",
                {"{{module}} on {{node}}": f"sum by (farm, node, module) (1 - farm_check_up{_NODE})"},
            ),
            _graph(
                "Restarts",
                "Restarts after failures that still count towards max_loop.",
                "short",
                {"{{module}} on {{node}}": f"farm_module_restarts{_NODE}"},
            ),
            _graph(
                "Shared paths",
                "Each node's version, and the names that were changed only there.",
                "short",
                {
                    "{{path}} on {{node}}": f"farm_sync_version{_NODE}",
                    "{{path}} on {{node}}, unpublished": f"farm_sync_local_changes{_NODE}",
                },
            ),
            _graph(
                "Upload folders",
                "For how long each node has lacked uploads of the others.",
                "s",
                {"{{path}} on {{node}}": f"farm_uploads_behind_seconds{_NODE}"},
            ),
        ],
        "Heartbeats and failovers": [
            _graph(
                "Failover time",
                "How long it took to detect a failed node, agree, and take its clients.",
                "s",
                {"{{phase}}": f"{phases % 'sum'} / ({phases % 'count'} > 0)"},
            ).show_points(looks.VisibilityMode.ALWAYS),
            _graph(
                "Heartbeat age",
                "Time since the last heartbeat of a node.",
                "s",
                {"{{member}}": f"max by (farm, member) (farm_member_silence_seconds{_MEMBER})"},
            ),
            _graph(
                "Trouble on a node",
                "Running totals: look for steps.",
                "short",
                {f"{{{{node}}}}: {what}": metric + _NODE for what, metric in trouble.items()},
            ),
        ],
        "farmd itself": [
            _graph(
                "Packets",
                "What the filters did, without the packets that belong to another node.",
                "pps",
                {"{{reason}}": 'sum by (reason) (rate(farm_filter_packets_total{@,reason!~".+-not-owner"}[@]))'},
            ),
            _graph(
                "Processor",
                "Of the process that serves the metrics; 100 % is one core.",
                "percentunit",
                {"{{node}}": f'rate(process_cpu_seconds_total{{job=~"$job"}}[@]) {of_farmd}'},
            ),
            _graph(
                "Memory",
                "Resident memory of the process that serves the metrics.",
                "bytes",
                {"{{node}}": f'process_resident_memory_bytes{{job=~"$job"}} {of_farmd}'},
            ),
        ],
    }


def _rate(counter: str, more_labels: str = "") -> str:
    return f"sum by (farm, service, node{more_labels}) (rate({counter}{_TRAFFIC}[@]))"


def _numbered(selector: str, colours: Mapping[str, str]) -> str:
    """Turn a metric with one series for each state into the state's place in `colours`."""
    states = (f'{number} * ({selector[:-1]},state="{state}"}} == 1)' for number, state in enumerate(colours))
    return f"({' or '.join(states)}) {_BELIEVED}"


def _expanded(expression: str) -> str:
    return expression.replace("{@", '{job=~"$job",farm=~"$farm"').replace("[@]", "[$__rate_interval]")


def _query(expression: str, legend: str, name: str = "A") -> prometheus.Dataquery:
    return prometheus.Dataquery().expr(_expanded(expression)).legend_format(legend).ref_id(name).range()


def _words(colours: Mapping[str, str]) -> list[model.ValueMapping]:
    results = (model.ValueMappingResult(text=word, color=colour) for word, colour in colours.items())
    return [model.ValueMap({str(number): result for number, result in enumerate(results)})]


def _variable(label: str, title: str, selector: str) -> dashboard.QueryVariable:
    return (
        dashboard.QueryVariable(label)
        .label(title)
        .datasource(_SOURCE)
        .query(f"label_values({_expanded(selector)}, {label})")
        .refresh(model.VariableRefresh.ON_TIME_RANGE_CHANGED)
        .sort(model.VariableSort.ALPHABETICAL_ASC)
        .multi(True)
        .include_all(True)
        .all_value(".*")
        .current(model.VariableOption(selected=True, text=["All"], value=["$__all"]))
    )


def _tiles(title: str, about: str, expression: str, colours: Mapping[str, str]) -> stat.Panel:
    """Return a tile for each service. The query is of this instant and the base is red, so no data never looks good."""
    return (
        stat.Panel()
        .title(title)
        .description(about)
        .with_target(_query(expression, "{{service}}").instant())
        .mappings(_words(colours))
        .thresholds(
            dashboard.ThresholdsConfig().mode(model.ThresholdsMode.ABSOLUTE).steps([model.Threshold(color="red")])
        )
        .no_value("no node answers")
        .reduce_options(common.ReduceDataOptions().calcs(["last"]))
        .color_mode(looks.BigValueColorMode.BACKGROUND)
        .graph_mode(looks.BigValueGraphMode.NONE)
        .text_mode(looks.BigValueTextMode.VALUE_AND_NAME)
        .span(12)
        .height(4)
    )


def _states(title: str, about: str, query: prometheus.Dataquery, colours: Mapping[str, str]) -> statetimeline.Panel:
    return (
        statetimeline.Panel()
        .title(title)
        .description(about)
        .with_target(query)
        .mappings(_words(colours))
        .color_scheme(dashboard.FieldColor().mode(model.FieldColorModeId.FIXED).fixed_color("gray"))
        .show_value(looks.VisibilityMode.AUTO)
        .span(12)
        .height(6)
    )


def _graph(title: str, about: str, unit: str, queries: Mapping[str, str]) -> timeseries.Panel:
    """`queries` has the expression for each legend."""
    panel = timeseries.Panel().title(title).description(about).unit(unit).min(0).span(8).height(8)
    for name, (legend, expression) in zip(ascii_uppercase, queries.items(), strict=False):
        panel.with_target(_query(expression, legend, name))
    return panel.legend(common.VizLegendOptions().show_legend(True))


if __name__ == "__main__":
    FILE.write_text(text())
