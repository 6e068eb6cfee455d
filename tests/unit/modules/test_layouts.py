# SPDX-License-Identifier: Apache-2.0
"""A ready module fits the way in which a distribution packages its application."""

import pytest

from farmd.modules.templates import catalogue

POSTGRESQL = next(entry for entry in catalogue.entries() if entry.name == "postgresql")


def shown(command: str) -> str:
    """As `systemctl show` has it."""
    return f"{{ path={command.split()[0]} ; argv[]={command} ; ignore_errors=no }}"


@pytest.mark.parametrize(
    ("unit", "program"),
    [
        ("postgresql", "/usr/bin/postgres"),
        ("postgresql@shop", "/usr/bin/postmaster"),
        ("postgresql-18", "/usr/pgsql-18/bin/postgres"),
    ],
)
def test_red_hats_and_pgdgs_units_keep_their_program_and_their_data(unit: str, program: str) -> None:
    entry = POSTGRESQL.for_command(shown(f"{program} -D ${{PGDATA}}"))
    assert catalogue.is_database(unit)
    assert f'exec {program} -D "$$PGDATA"' in catalogue._unit_settings(entry, unit)["ExecStart"]
    assert (entry.also, entry.usual[0]) == ((), "/var/lib/pgsql/data")


def test_debians_unit_gets_debians_start() -> None:
    assert POSTGRESQL.for_command(shown("/usr/bin/pg_ctlcluster --skip-systemctl-redirect 17-main start")) == POSTGRESQL


def test_a_unit_that_starts_by_pg_ctl_is_left_as_it_is() -> None:
    assert POSTGRESQL.for_command(shown("/opt/pg/bin/pg_ctl start -D ${PGDATA}")).settings == {}


def test_an_exporter_is_no_database() -> None:
    assert not catalogue.is_database("postgresql-exporter")
