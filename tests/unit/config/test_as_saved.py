# SPDX-License-Identifier: Apache-2.0
"""A file as people save it means what the clean one means, or the refusal names the cause. No input ends otherwise."""

import tracemalloc
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from farmd.base.errors import ConfigError
from farmd.cluster.engine.settings.key_file import read_key_file
from farmd.config import excerpt
from farmd.config.farm import reader
from farmd.config.farm.config_id import config_id
from farmd.config.farm.keyring import KeyRing
from farmd.config.farm.schema import FarmFile
from farmd.config.mirror import reader as mirror_reader
from farmd.config.mirror.schema import MirrorFile
from farmd.config.module.reader import parse_module
from farmd.config.module.schema import ModuleFile
from farmd.config.safekit.encoding import userconfig_text
from farmd.config.safekit.reader import parse_userconfig
from farmd.config.schema_errors import plainly
from farmd.config.text_file import decode, decode_anyhow
from farmd.config.toml_text import MAX_PROBLEMS, read_text, tables
from tests.unit.config.samples import FARM, MIRROR, MODULE, SAVED, USERCONFIG

PATH = Path("/etc/farmd/shop/file")
RING = KeyRing({1: bytes(range(32))}, 1, bytes(range(16)))
READERS = {
    FARM: lambda data: reader.parse(decode(data, PATH), PATH),
    MODULE: lambda data: parse_module(decode(data, PATH), PATH),
    MIRROR: lambda data: mirror_reader.parse(decode(data, PATH), PATH),
    USERCONFIG: lambda data: parse_userconfig(userconfig_text(data), PATH, PATH.parent, {}).config,
    RING.render(): lambda data: KeyRing.parse(decode_anyhow(data), PATH),
}
SHAPES = {FARM: FarmFile, MODULE: ModuleFile, MIRROR: MirrorFile}
each_format = pytest.mark.parametrize("clean", READERS, ids=["farm", "module", "mirror", "userconfig", "key"])


def changed(clean, old, new):
    assert old in clean
    return clean.replace(old, new, 1)


def short(value):
    return value if isinstance(value, str) and len(value) < 40 else ""


@each_format
def test_encodings_and_line_ends_change_nothing(clean):
    for name, save in SAVED.items():
        assert READERS[clean](save(clean)) == READERS[clean](clean.encode()), name


@pytest.mark.parametrize(
    ("clean", "old", "new"),
    [
        (FARM, '"tcp"', '"TCP"'),
        (FARM, '"client-ip-port"', '"Client_IP_Port "'),
        (FARM, "443", '"443"'),
        (FARM, "443", "443.0"),
        (FARM, "= 50", "= ' 50'"),
        (FARM, "1800", '"1800"'),
        (FARM, "false", '"No"'),
        (FARM, '"shop"', '"shop "'),
        (FARM, '["north"]', '"north"'),
        (FARM, '"198.51.100.80"', '"198.51.100.80/24"'),
        (FARM, '"198.51.100.80"', '"198.51.100.80/255.255.255.0"'),
        (FARM, '["198.51.100.1"]', '"198.51.100.1/32"'),
        (MODULE, '"light"', '"Light"'),
        (MODULE, '"5s"', '"5 s"'),
        (MODULE, '"5s"', '"5 Seconds"'),
        (MODULE, '"1m30s"', '"1min 30sec"'),
        (MODULE, '"8000-8099"', '"8000 - 8099"'),
        (MODULE, '"2001:db8::80"', '"2001:DB8::80/64"'),
        (MODULE, '["shop"]', '[" shop"]'),
        (MIRROR, "node = 1", 'node = "1"'),
    ],
    ids=short,
)
def test_another_spelling_means_the_same_and_is_passed_on_plainly(clean, old, new):
    text = changed(clean, old, new)

    assert READERS[clean](text.encode()) == READERS[clean](clean.encode())
    assert plainly(SHAPES[clean], text) == clean


def test_a_key_in_seconds_takes_a_duration_and_the_id_stays():
    loose = changed(changed(FARM, "1800", '"30 min"'), '"tcp"', '"TCP"')

    assert config_id(reader.parse(loose, PATH), bytes(16)) == config_id(reader.parse(FARM, PATH), bytes(16))


@pytest.mark.parametrize(
    ("clean", "old", "new", "line", "words"),
    [
        (FARM, '"shop"', "\u201cshop\u201d", 3, "typographic quote U+201C"),
        (FARM, '"shop"', '"shop\u201d', 3, "typographic quote U+201D"),
        (FARM, "port = 443", "port\u00a0= 443", 26, "U+00A0 (no-break space)"),
        (FARM, '"tcp"', '"tcp\u200b"', 25, "U+200B (zero width space)"),
        (FARM, "client-ip", "client\u2013ip", 27, "typographic dash U+2013"),
        (FARM, '"198.51.100.80"', '"198.51.100.0/24"', 20, "one host, not a network"),
        (FARM, '["north"]', '"north, south"', 6, "Write an array"),
        (FARM, "1800", '"1,800"', 4, "not a number"),
        (FARM, "false", "False", 5, "lower case"),
        (FARM, "port =", "Port =", 26, 'Did you mean "port"?'),
        (FARM, "443", '"70000"', 26, "from 1 to 65535"),
        (MODULE, '"5s"', '"1,5 s"', 17, "not a duration"),
        (MODULE, '"5s"', '"5 months"', 17, "not a duration"),
        (RING.render(), "active: ", "active:\u00a0", 3, "no-break space"),
    ],
    ids=short,
)
def test_what_is_ambiguous_or_misleading_is_named_with_its_place(clean, old, new, line, words):
    with pytest.raises(ConfigError) as caught:
        READERS[clean](changed(clean, old, new).encode())

    assert [one.line for one in caught.value.problems if words in str(one)] == [line], caught.value


def test_an_encoding_is_not_guessed_for_toml():
    with pytest.raises(ConfigError, match=r"file:7:15: byte 0xfc is not UTF-8"):
        decode(MODULE.encode("cp1252"), PATH)


@pytest.mark.parametrize(("declared", "saved"), [("windows-1252",) * 2, ("ISO-8859-1", "cp1252"), ("macroman",) * 2])
def test_xml_is_read_as_it_declares(declared, saved):
    module = READERS[USERCONFIG](USERCONFIG.replace("UTF-8", declared).encode(saved))

    assert module.environment == {"PRICE": "5 € l\u2019an"}


def test_a_key_file_from_notepad_is_read(tmp_path):
    (tmp_path / "farm.key").touch(0o600)
    (tmp_path / "farm.key").write_bytes(SAVED["notepad's unicode"](RING.render()))

    assert read_key_file(tmp_path / "farm.key") == RING


def test_the_wrong_line_is_quoted_from_any_encoding_and_gives_the_terminal_no_orders(tmp_path):
    path = tmp_path / "farm.toml"
    path.write_bytes(changed(FARM, '"tcp"', '"\\u001b[2J"').encode("utf-16"))
    with pytest.raises(ConfigError) as caught:
        reader.load(path)

    assert '   25 | protocol = "\\u001b[2J"' in excerpt.render(caught.value)
    assert "\x1b" not in excerpt.render(caught.value)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("a = " + "[" * 1000 + "]" * 1000, "more than 16 brackets"),
        ("a = " + "{a = " * 1000, "more than 16 brackets"),
        ("a" + ".a" * 20_000 + " = 1", "more than 16 parts"),
        ("[a" + ' . "a"' * 20_000 + "]", "more than 16 parts"),
        ("a = " + "9" * 5000, "more than 256 characters"),
        ("k" * 5000 + " = 1", "more than 256 characters"),
        ("#" * (2 << 20), "more than 1 MiB"),
    ],
    ids=short,
)
def test_past_a_limit_the_refusal_takes_little_memory(tmp_path, text, words):
    (tmp_path / "farm.toml").write_text(text)
    tracemalloc.start()
    try:
        with pytest.raises(ConfigError, match=words):
            tables(read_text(tmp_path / "farm.toml"))
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()


def test_a_file_has_only_so_many_values():
    with pytest.raises(ConfigError, match="more than 50,000 keys and values"):
        tables("a = [" + "1," * 60_000 + "]")


def test_strings_and_comments_do_not_count_for_limits():
    much = "[{." * 100 + "9" * 300
    text = f'a = "\\"{much}" # {much}\nb = \'\'\'\n\'{much}\'\'\'\'\nc = """\n""{much}"""\nd = [{"1.5," * 20}]'

    assert tables(text) == {"a": f'"{much}', "b": f"'{much}'", "c": f'""{much}', "d": [1.5] * 20}


def test_only_so_many_errors_are_reported():
    with pytest.raises(ConfigError) as caught:
        parse_module("".join(f"key{number} = 1\n" for number in range(500)), PATH)

    assert len(caught.value.problems) == MAX_PROBLEMS


PIECES = [
    *"[]{}\"'=.,#\n\r\0\\<>&%-:/@ ",
    *("\ufeff", "\u00a0", "\u201c", "\u00b2", "\u0663", "[[", '"""', "inf", "nan", "1e999", "0x" + "f" * 250),
    *("9" * 200, "1979-05-27", "true", "[]", "{}", '""', "-1", "(" * 600, "a{99999999999}", "\\u0000", "[[check]]\n"),
]


@each_format
@seed(20260101)
@settings(max_examples=150, deadline=None, database=None)
@given(data=st.data())
def test_any_file_is_read_or_refused(clean, data):
    starts = [at + 1 for at, char in enumerate(clean) if char in '="\n ']
    at = data.draw(st.sampled_from(starts))
    end = data.draw(st.sampled_from([at, at + 3, clean.find("\n", at), clean.find('"', at)]))
    text = clean[:at] + "".join(data.draw(st.lists(st.sampled_from(PIECES), max_size=3))) + clean[end:]
    saved = SAVED[data.draw(st.sampled_from(list(SAVED)))](text) + data.draw(st.sampled_from([b"", b"", b"", b"\xff"]))

    with suppress(ConfigError):
        meaning = READERS[clean](saved)
        if clean in SHAPES:
            plain = plainly(SHAPES[clean], decode(saved, PATH))
            assert SHAPES[clean].model_validate(tables(plain))
            assert READERS[clean](plain.encode()) == meaning
