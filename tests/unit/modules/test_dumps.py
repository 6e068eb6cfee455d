# SPDX-License-Identifier: Apache-2.0
"""A dump of another server is made fit for an application's login, and no row of it is changed."""

import pytest

from farmd.base.errors import FarmError
from farmd.modules.databases.dumps import for_mariadb, for_postgresql

BEGIN, END = "-- PostgreSQL database dump\n", "-- PostgreSQL database dump complete\n"
TABLE = "CREATE TABLE public.t (a text);\n"


def fitted(fit, text):
    lines = list(fit(text.encode().splitlines(keepends=True)))
    assert len(lines) == len(text.splitlines()), "an error must have the number of the dump's line"
    return b"".join(line for line in lines if line.strip()).decode()


@pytest.mark.parametrize(
    "statement",
    [
        "ALTER TABLE public.t OWNER TO old;",
        'ALTER FUNCTION public.f(a text) OWNER TO "o\'ld";',
        "GRANT ALL ON TABLE public.t\n  TO reader;",
        "REVOKE USAGE ON SCHEMA public FROM PUBLIC;",
        "COMMENT ON EXTENSION postgis IS 'types;\nand more';",
        "CREATE DATABASE old WITH TEMPLATE = template0;",
        "SET transaction_timeout = 0;",
        "\\connect old",
        "\\restrict abc",
    ],
)
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_what_belongs_to_the_old_postgresql_is_left_out(statement, line_end):
    dump = f"{BEGIN}{TABLE}{statement}\n{TABLE}{END}".replace("\n", line_end)

    assert fitted(for_postgresql, dump) == f"{BEGIN}{TABLE}{TABLE}{END}".replace("\n", line_end)


@pytest.mark.parametrize(
    "statement",
    [
        "COPY public.t (a) FROM stdin;\nGRANT it's;\n\\N\n-- MySQL dump\n\\.",
        "INSERT INTO public.t VALUES ('it''s;\nGRANT x;\n\\connect y\n');",
        "CREATE FUNCTION f() RETURNS void AS $_$\nBEGIN;\nGRANT ALL ON t TO $$x$$;\n$_$;",
        "CREATE TABLE a$b$ (c int); -- it's",
        "/* one;\nGRANT x; */\nSELECT 1;",
        "ALTER TABLE public.t DROP COLUMN a;",
    ],
)
def test_rows_strings_and_function_bodies_stay_as_they_are(statement):
    dump = f"{BEGIN}{TABLE}{statement}\n"

    assert fitted(for_postgresql, f"{dump}GRANT ALL ON t TO x;\n{END}") == dump + END


def test_the_cleaning_before_the_first_table_is_left_out():
    cleaning = "ALTER TABLE ONLY public.t DROP CONSTRAINT t_pkey;\nDROP TABLE public.t;\n"

    assert fitted(for_postgresql, cleaning + TABLE) == TABLE


@pytest.mark.parametrize(
    ("fit", "dump", "cause"),
    [
        (for_postgresql, BEGIN + TABLE, "cut off"),
        (for_postgresql, "COPY t (a) FROM stdin;\n1\n", "cut off"),
        (for_postgresql, "INSERT INTO t VALUES ('a\n", "cut off"),
        (for_postgresql, "\\connect one\n\\connect two\n", "several"),
        (for_postgresql, "-- PostgreSQL database cluster dump\n", "several"),
        (for_postgresql, "SELECT 1; \\! id\n", "backslash"),
        (for_postgresql, "-- MariaDB dump 10.19\n", "of MariaDB"),
        (for_mariadb, "-- MySQL dump 10.13\nCREATE TABLE t (a int);\n", "cut off"),
        (for_mariadb, "USE `one`;\nUSE `two`;\n", "several"),
        (for_mariadb, BEGIN, "of PostgreSQL"),
    ],
)
def test_a_dump_that_would_load_only_in_part_is_refused(fit, dump, cause):
    with pytest.raises(FarmError, match=cause):
        fitted(fit, dump)


def test_a_mariadb_dump_loses_its_database_and_its_definers_but_no_row():
    row = "INSERT INTO `t` VALUES ('/*!50013 DEFINER=`root`@`localhost`');\n"
    dump = f"""CREATE DATABASE /*!32312 IF NOT EXISTS*/ `old`;
USE `old`;
{row}/*!50003 CREATE*/ /*!50017 DEFINER=`root`@`localhost`*/ /*!50003 TRIGGER x */;;
CREATE DEFINER=`root`@`%` PROCEDURE `p`()
ALTER DATABASE `old` CHARACTER SET latin1 ;
USE `old`;
"""

    assert fitted(for_mariadb, dump) == (
        f"{row}/*!50003 CREATE*/ /*!50017 */ /*!50003 TRIGGER x */;;\n"
        "CREATE  PROCEDURE `p`()\nALTER DATABASE CHARACTER SET latin1 ;\n"
    )
