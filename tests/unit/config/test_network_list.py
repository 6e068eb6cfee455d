# SPDX-License-Identifier: Apache-2.0
"""Lists of networks are read in the forms that their publishers use. The samples are made up."""

import json

import pytest

from farmd.base.errors import ConfigError
from farmd.config.network_list import read_networks
from farmd.model.network.networks import network_text, pack_network

NETWORKS = ["192.0.2.0/24", "198.51.100.0/24"]
HOSTS = ["192.0.2.7", "203.0.113.19"]
BOTH_VERSIONS = ["192.0.2.0/24", "2001:db8::/32"]
SPAMHAUS_RECORDS = "".join(f'{{"cidr":"{network}","sblid":"SBL1","rir":"arin"}}\n' for network in NETWORKS)
FIREHOL = "#\n# level\n#\n# Version         : 7\n# Entries         : 2 subnets, 512 unique IPs\n#\n" + "\n".join(
    NETWORKS
)
PUBLISHED = {
    "Spamhaus, text": ("; DROP\n; Expires: soon\n192.0.2.0/24 ; SBL1\n198.51.100.0/24 ; SBL2\n", NETWORKS),
    "Spamhaus, JSON lines": (SPAMHAUS_RECORDS + '{"type":"metadata","timestamp":1,"size":9,"records":2}\n', NETWORKS),
    "FireHOL": (FIREHOL + "\n", NETWORKS),
    "IPsum": ("# IP\tnumber of lists\n#\n192.0.2.7\t9\n203.0.113.19\t3\n", HOSTS),
    "uniq -c": ("    912 192.0.2.7\n     14 203.0.113.19\n", HOSTS),
    "DShield": (
        "# top\nStart\tEnd\tNetblock\tAttacks\tName\tCountry\temail\n"
        "192.0.2.0\t192.0.2.255\t24\t900\tNET No.3,Main Street\tZZ\ta@example.org\n"
        "198.051.100.000\t198.051.100.255\t24\t800\t-\t-\t-\n",
        NETWORKS,
    ),
    "AbuseIPDB": (
        json.dumps(
            {
                "meta": {"generatedAt": "2030-01-02T03:04:05+00:00"},
                "data": [{"ipAddress": host, "abuseConfidenceScore": 100, "countryCode": "ZZ"} for host in HOSTS],
            }
        ),
        HOSTS,
    ),
    "AWS": (
        '{"syncToken": "1", "createDate": "2030-01-02-03-04-05", "prefixes": [{"ip_prefix": "192.0.2.0/24", "service": '
        '"EC2"}, {"ip_prefix": "192.0.2.0/24", "service": "S3"}], "ipv6_prefixes": [{"ipv6_prefix": "2001:db8::/32"}]}',
        BOTH_VERSIONS,
    ),
    "Google, Bing and other crawlers": (
        '{"creationTime": "2030-01-02T03:04:05.000000",\n "prefixes": [\n  {"ipv6Prefix": "2001:db8::/32"},\n'
        '  {"ipv4Prefix": "192.0.2.0/24"}\n]}',
        BOTH_VERSIONS,
    ),
    "Azure": (
        json.dumps({"values": [{"id": "A.b", "properties": {"addressPrefixes": BOTH_VERSIONS, "region": ""}}]}),
        BOTH_VERSIONS,
    ),
    "Oracle": (json.dumps({"regions": [{"cidrs": [{"cidr": net, "tags": ["OCI"]} for net in NETWORKS]}]}), NETWORKS),
    "geofeed": ("192.0.2.0/24,NL,NL-NH,Amsterdam,1098 XH\n2001:db8::/32,US,US-NY,New York,\n", BOTH_VERSIONS),
    "CSV with a header": (
        '"first_seen","note","ip","port"\n"2030-01-02 03:04:05","bot #1, ""fast""","192.0.2.7","443"\n'
        '"2030-01-02 03:04:06","seen at\n198.51.100.1","203.0.113.19","80"\n',
        HOSTS,
    ),
    "a spreadsheet": ("sep=;\nBots of March\n;;\nAdresse;Zahl\n192.0.2.7;1,5\n203.0.113.19;2\n;;\n", HOSTS),
    "ranges by country": ("192.0.2.0,192.0.2.255,ZZ\n198.51.100.4,198.51.100.7,ZZ\n", [NETWORKS[0], "198.51.100.4/30"]),
    "ranges with named columns": ("first_ip,last_ip\n192.0.2.7,192.0.2.9\n", ["192.0.2.7", "192.0.2.8/31"]),
    "ranges in JSON": ('[{"end": "192.0.2.9", "start": "192.0.2.7"}]', ["192.0.2.7", "192.0.2.8/31"]),
    "ranges with a dash": ("192.0.2.0 - 192.0.2.255\n2001:db8::-2001:db8::ff\n", [NETWORKS[0], "2001:db8::/120"]),
    "netmasks": ("192.0.2.0/255.255.255.0\n198.51.100.0 255.255.255.0\n", NETWORKS),
    "a column of prefix lengths": ("network,prefix_length,hits\n192.0.2.0,24,9\n2001:db8::,32,8\n", BOTH_VERSIONS),
    "notes": ("192.0.2.0 /24 - slow, rude\n198.51.100.0/24 scanner\n", NETWORKS),
    "ports": ("[2001:db8::1]:443\n192.0.2.7:8080\n", ["192.0.2.7", "2001:db8::1"]),
    "addresses as keys": ('{"version": "1.0.0.2", "bots": {"192.0.2.7": 5, "203.0.113.19": {"hits": 2}}}', HOSTS),
    "an array": (json.dumps(HOSTS), HOSTS),
}


@pytest.fixture
def read(tmp_path):
    def read(text, encoding="utf-8"):
        (file := tmp_path / "list").write_bytes(text.encode(encoding))
        return read_networks(file)

    return read


def networks(listing):
    return sorted(network_text(pack_network(entry)) for entry in listing.entries)


@pytest.mark.parametrize("form", PUBLISHED)
def test_a_list_is_read_as_it_is_published_and_as_windows_saves_it(read, form):
    text, expected = PUBLISHED[form]
    for listing in (read(text), read(text.replace("\n", "\r\n"), "utf-16")):
        assert (networks(listing), listing.lacks_line_end, listing.cut_off_cause) == (expected, False, "")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_a_list_is_read_as_people_save_it(read, encoding):
    lines = ["; Liste für heute", "", " 192.0.2.9/24 ; SBL1", '"2001:DB8::1",', "::ffff:192.0.2.7\t# bot"]
    assert networks(read("\r\n".join(lines), encoding)) == ["192.0.2.0/24", "192.0.2.7", "2001:db8::1"]


@pytest.mark.parametrize(
    "bad",
    [
        *("192.0.2", "010.0.0.1", "192.0.2.0/33", "0.0.0.0/0", "bot.example", "::1 ::2", "::1;::2", "192.0.2\t7"),
        "deny 192.0.2.7;",
        *("192.0.2.9-192.0.2.1", "192.0.2.1-2001:db8::1", "0.0.0.0-255.255.255.255", "192.0.2.1,198.51.100.1,80"),
    ],
)
def test_a_bad_line_is_named_also_if_it_is_the_first(read, bad):
    for lines in (["192.0.2.1", bad], [bad, "192.0.2.1"]):
        with pytest.raises(ConfigError) as raised:
            read("\n".join(lines) + "\n")
        assert [problem.line for problem in raised.value.problems] == [lines.index(bad) + 1]


@pytest.mark.parametrize(
    "text",
    [
        "<html>\n<body>Too many requests from\n192.0.2.7\n</body></html>\n",
        "Rate limit exceeded for 192.0.2.7\n",
        "Sorry, 192.0.2.7, try again tomorrow\nor write to us\n",
        "404: Not Found",
        '{"errors": [{"detail": "No key", "status": 401}]}',
        '[{"source": "192.0.2.7", "target": "198.51.100.1"}]',
        '["192.0.2.7", "192.0.2.8", "192.0.2"]',
        "[" * 100_000,
        "allow 192.0.2.7;\n",
    ],
    ids=lambda text: text[:30],
)
def test_an_error_page_or_an_unclear_record_is_no_list(read, text):
    with pytest.raises(ConfigError):
        read(text)


@pytest.mark.parametrize("form", PUBLISHED)
def test_a_download_that_breaks_off_within_a_line_is_an_error_or_shows_it(read, form):
    text, expected = PUBLISHED[form]
    for length in range(len(text)):
        try:
            listing = read(text[:length])
        except ConfigError:
            continue
        if listing.entries and networks(listing) != expected and text[length - 1] != "\n":
            assert listing.lacks_line_end or listing.cut_off_cause, text[:length]


@pytest.mark.parametrize("text", [SPAMHAUS_RECORDS, FIREHOL.removesuffix(NETWORKS[1])])
def test_a_list_that_tells_its_length_shows_that_whole_lines_are_missing(read, text):
    assert read(text).cut_off_cause
