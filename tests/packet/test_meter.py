# SPDX-License-Identifier: Apache-2.0
"""The meter at both hooks, with real sockets, TLS and HTTP/2, and with made-up segments for what those rarely send."""

import itertools
import os
import socket
import ssl
import struct
import subprocess
import time
from contextlib import ExitStack, closing, suppress
from ipaddress import ip_address

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.l2 import Dot1Q, Ether

from farmd.base.clock import boot_ns
from farmd.base.errors import FarmError
from farmd.cluster.filter import meter as meter_module
from farmd.cluster.filter.kernel import Program
from farmd.cluster.filter.meter import TrafficMeter
from farmd.cluster.filter.sessions import PROBE_PORTS, admitting
from farmd.config.farm.values import AttachMode
from farmd.model.measured.traffic import DEADLINES_MS, WAITS_MS, ClientWait, Outcomes
from farmd.model.network.rules import ClientConnection, Protocol
from tests.packet.rig import CLIENT4, CLIENT6, CLIENT_MAC, KEY, NODE_MAC, VIP4, VIP6, Rig, bucket_bit

pytestmark = pytest.mark.root

REQUEST = b"GET / HTTP/1.1\r\nHost: farm.example\r\n\r\n"
REQUEST_END = 1000 + len(REQUEST)
PAGE = b"HTTP/1.1 200 OK\r\nContent-Length: 200\r\n\r\n" + bytes(200)
BUCKET = bucket_bit(CLIENT4)
SACK = [("NOP", None), ("NOP", None), ("SAck", (1000, REQUEST_END))]
PATIENCE_S = 60
PAUSE_S = meter_module.lib.FARM_PAUSE_US / 1e6
PORTS = itertools.count(2000)
NGINX = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{ access_log off; server {{
    listen {vip}:80 ssl http2; ssl_protocols TLSv1.2 TLSv1.3; ssl_certificate {pem}; ssl_certificate_key {pem};
    location / {{ proxy_pass http://127.0.0.1:81; }}
}} }}
"""


def until(is_done):
    deadline = time.monotonic() + PATIENCE_S
    while not is_done():
        assert time.monotonic() < deadline
        time.sleep(0.01)


class Node:
    """A rig with its meter, as one test sees it."""

    def __init__(self, rig, held):
        self.rig = rig
        self.keep = held.enter_context
        self.meter = self.keep(closing(TrafficMeter(rig.pin_dir)))
        self.meter.switch(is_on=False)
        self.meter.switch(is_on=True)
        self.meter.sample(())
        self.fence = self.keep(Program.get(rig.pin_dir / "fence"))
        self.port = next(PORTS)
        self.send(flags="SA", ack=0)  # The made-up segments belong to this connection.
        self.before = self.meter.totals(range(1, 7))

    def count(self, *names, rule=1):
        def value(total, name):
            return sum(total.answers) if name == "answers" else getattr(total, name)

        now = self.meter.totals([rule])[rule]
        return tuple(value(now, name) - value(self.before[rule], name) for name in names)

    def sample_after(self, seconds):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(meter_module, "boot_ns", lambda: boot_ns() + seconds * 10**9)
            return self.meter.sample([0])

    def listen(self, address=VIP4, port=80, backlog=8):
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        listener = self.keep(self.rig.run(socket.create_server, (address, port), family=family, backlog=backlog))
        listener.settimeout(PATIENCE_S)
        return listener

    def connect(self, vip=VIP4):
        return self.keep(self.rig.client.run(socket.create_connection, (vip, 80), PATIENCE_S))

    def pair(self, vip=VIP4):
        listener = self.listen(vip)
        return self.connect(vip), self.keep(listener.accept()[0])

    def frame(self, data, flags="PA", seq=1000):
        """With a VLAN tag and padding."""
        head = Ether(dst=NODE_MAC, src=CLIENT_MAC) / Dot1Q(vlan=7) / IP(src=CLIENT4, dst=VIP4)
        return bytes(head / TCP(sport=self.port, dport=80, flags=flags, seq=seq) / data) + bytes(6)

    def receive(self, data=b"", **fields):
        self.rig.run(self.rig.attached.run_xdp, self.frame(data, **fields), self.rig.facts.ifindex)

    def send(self, data=b"", flags="PA", ack=REQUEST_END, options=()):
        tcp = TCP(sport=80, dport=self.port, flags=flags, ack=ack, options=list(options))
        frame = Ether(dst=CLIENT_MAC, src=NODE_MAC) / IP(src=VIP4, dst=CLIENT4) / tcp / data
        self.rig.run(self.fence.run_xdp, bytes(frame), self.rig.facts.ifindex, at_tc=True)


@pytest.fixture(scope="module", params=[AttachMode.TC, AttachMode.GENERIC])
def wired(request):
    with Rig("meter", request.param) as rig:
        rig.add_addresses()
        yield rig


@pytest.fixture
def node(wired):
    wired.state("own")
    with ExitStack() as held:
        yield Node(wired, held)


@pytest.fixture(scope="module")
def pem(tmp_path_factory):
    path = tmp_path_factory.mktemp("meter") / "server.pem"
    command = ["openssl", "req", "-x509", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    subprocess.run([*command, "-subj", "/CN=farm", "-keyout", path, "-out", path], check=True, capture_output=True)
    return path


def say(sender, receiver, data):
    sender.sendall(data)
    left = len(data)
    while left:
        left -= len(receiver.recv(left))


@pytest.mark.parametrize(("vip", "address", "rule"), [(VIP4, CLIENT4, 1), (VIP6, CLIENT6, 2)])
def test_a_request_waits_until_its_answer_and_an_idle_connection_does_not(node, vip, address, rule):
    client, server = node.pair(vip)
    assert node.count("connections", "waiting", "answers", rule=rule) == (1, 0, 0)
    for answered in range(2):
        say(client, server, REQUEST)
        assert node.count("waiting", "answers", rule=rule) == (1, answered)
        say(server, client, PAGE * 20)

    assert node.count("bytes_in", "bytes_out", rule=rule) == (2 * len(REQUEST), 40 * len(PAGE))
    assert node.meter.sample([0, 1])[0].by_result == Outcomes(good=bucket_bit(address))
    assert node.sample_after(3) == {}


def test_each_deadline_passes_once(node):
    say(*node.pair(), REQUEST)
    assert node.sample_after(3)[0].by_deadline == dict.fromkeys(DEADLINES_MS, Outcomes(bad=BUCKET))
    assert node.sample_after(4) == {}


def test_an_answer_between_two_samples_is_late_for_the_deadlines_before_it(node):
    node.receive(REQUEST)
    time.sleep(0.07)
    node.receive(REQUEST)  # A retransmission does not restart the clock.
    node.send(PAGE)

    waited_ms = node.count("waited_us")[0] / 1000
    step = sum(waited_ms > bound for bound in WAITS_MS)
    assert waited_ms >= 70
    assert node.meter.totals([1])[1].answers[step] == node.before[1].answers[step] + 1
    assert node.meter.sample([0])[0].by_deadline == {
        ms: Outcomes(good=BUCKET) if waited_ms < ms else Outcomes(bad=BUCKET) for ms in DEADLINES_MS
    }


def test_more_of_an_upload_restarts_the_clock(node):
    node.receive(bytes(500), seq=500)
    time.sleep(0.07)
    began_ns = boot_ns()
    node.receive(REQUEST)
    node.send(PAGE)
    assert 0 < node.count("waited_us")[0] <= (boot_ns() - began_ns) / 1000


def test_a_status_of_500_and_a_reset_are_failures(node):
    client, server = node.pair()
    say(client, server, REQUEST)
    say(server, client, PAGE.replace(b"200 OK", b"503 No"))
    assert node.meter.sample([0])[0].by_result == Outcomes(bad=BUCKET)

    say(client, server, REQUEST)
    server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    server.close()
    assert node.meter.sample([0])[0].by_result == Outcomes(bad=BUCKET)
    assert node.count("errors", "resets", "answers", "waiting") == (1, 1, 1, 0)


@pytest.mark.parametrize(
    "end",
    [
        lambda node: node.receive(flags="FA"),
        lambda node: node.receive(flags="R"),
        lambda node: node.receive(b"\x17\3\3\0\x13" + bytes(19), seq=REQUEST_END),
        lambda node: node.send(flags="R"),
        lambda node: node.send(flags="A", ack=990, options=SACK),
    ],
    ids=["fin", "reset", "close_notify", "unknown connection", "gap"],
)
def test_a_wait_can_end_without_a_result(node, end):
    node.receive(REQUEST)
    assert node.count("waiting") == (1,)
    end(node)
    node.meter.sample(())
    node.send(flags="RA")
    assert node.count("waiting", "answers") == (0, 0)
    assert node.sample_after(3) == {}


def test_keepalives_and_retransmissions_are_no_requests(node):
    node.receive(b"\0", flags="A", seq=999)
    assert node.count("waiting", "bytes_in") == (0, 1)
    node.receive(REQUEST)
    node.send(flags="A", options=SACK)  # The request has come twice.
    node.send(PAGE, ack=1000)  # It has crossed the request.
    assert node.count("waiting", "answers") == (1, 0)
    node.send(PAGE)
    node.receive(REQUEST)
    assert node.count("waiting", "answers") == (0, 1)


def test_an_interim_status_is_no_answer(node):
    client, server = node.pair()
    say(client, server, REQUEST)
    say(server, client, b"HTTP/1.1 100 Continue\r\n\r\n")
    say(client, server, bytes(range(100)))
    say(server, client, b"HTTP/1.1 103 Early Hints\r\n\r\n")
    assert node.count("answers") == (0,)
    say(server, client, PAGE.replace(b"200 OK", b"500 No"))
    assert node.count("answers", "statuses", "errors") == (1, 1, 1)


def record(kind, size):
    return bytes([kind, 3, 3]) + (size - 5).to_bytes(2) + b"\1" * (size - 5)


def heartbeat(client, server):
    say(client, server, REQUEST)
    say(server, client, b"welcome to a protocol that is not HTTP")
    time.sleep(PAUSE_S)
    say(server, client, b"ping")


def upgrade(client, server):
    say(client, server, REQUEST)
    say(server, client, b"HTTP/1.1 101 Switching Protocols\r\n\r\n")


def heartbeat_after_what_may_be_a_ticket(client, server):
    say(client, server, record(22, 517))
    say(server, client, record(22, 821))
    say(client, server, record(20, 80))
    say(client, server, record(23, 300))
    say(server, client, record(23, 271))
    time.sleep(PAUSE_S)
    say(server, client, record(23, 24))


def one_way_message(client, server):
    say(client, server, b"21.5 degrees")
    time.sleep(PAUSE_S)


def long_poll(client, server):
    say(client, server, REQUEST)
    time.sleep(meter_module.lib.FARM_WATCHED_US / 1e6)
    say(server, client, PAGE)


@pytest.mark.parametrize(
    "begin", [heartbeat, heartbeat_after_what_may_be_a_ticket, upgrade, one_way_message, long_poll]
)
def test_a_connection_whose_ends_do_not_take_turns_is_never_late(node, begin):
    client, server = node.pair()
    begin(client, server)
    node.meter.sample(())
    for _ in range(2):
        say(client, server, b"this may expect no answer")
        assert node.count("waiting") == (0,)
        assert node.sample_after(3) == {}
        say(server, client, PAGE.replace(b"200 OK", b"500 No"))
        sample = node.meter.sample([0])[0]
        assert (sample.by_result, set(sample.by_deadline.values())) == (Outcomes(bad=BUCKET), {Outcomes()})


def test_a_kept_connection_takes_turns_however_long_it_rests(node):
    client, server = node.pair()
    say(client, server, REQUEST)
    say(server, client, PAGE)
    time.sleep(PAUSE_S)
    say(client, server, REQUEST)
    sample = node.sample_after(3)[0]
    assert (sample.by_deadline[2048].bad, sample.overdue) == (BUCKET, 1)


def test_an_unknown_connection_is_never_late(node):
    node.port = next(PORTS)
    node.receive(REQUEST)
    assert node.sample_after(3) == {}
    assert (node.meter.active_groups(), node.meter.active_groups()) == ({0}, set())


@pytest.mark.parametrize("vip", [VIP4, VIP6])
def test_the_meter_says_whether_a_client_waits(node, vip):
    client, server = node.pair(vip)
    address, port, *_ = client.getsockname()
    connection = ClientConnection(ip_address(address), port, ip_address(vip), 80)
    say(client, server, REQUEST)
    assert node.meter.wait_of(KEY, connection) is ClientWait.SURE
    say(server, client, PAGE)
    assert node.meter.wait_of(KEY, connection) is ClientWait.NONE
    node.meter.forget(KEY, connection)
    assert node.meter.wait_of(KEY, connection) is ClientWait.UNKNOWN


def test_a_syn_that_finds_the_accept_queue_full_is_late(node):
    node.listen(backlog=0)
    node.connect()
    second = node.keep(node.rig.client.run(socket.socket))
    second.setblocking(False)
    second.connect_ex((VIP4, 80))
    sample = node.sample_after(3)[0]
    assert (sample.by_deadline[2048], sample.by_result) == (Outcomes(bad=BUCKET), Outcomes())


def test_a_replayed_syn_is_one_connection(node):
    node.port = next(PORTS)
    for _ in range(2):
        node.send(flags="SA")
    assert node.count("connections") == (1,)


def test_nothing_is_late_if_answers_leave_by_another_interface(node):
    node.receive(flags="S", seq=999)
    node.receive(REQUEST)
    assert node.sample_after(3) == {}
    node.send(flags="A")


def test_only_accepted_clients_count(node):
    node.rig.run(node.rig.filter.probe, node.frame(REQUEST))
    node.meter.switch(is_on=False)
    node.receive(REQUEST)
    node.send(PAGE)
    node.meter.switch(is_on=True)
    node.rig.state("none")
    node.receive(REQUEST)
    node.port = PROBE_PORTS[0]
    ends = ClientConnection(ip_address(CLIENT4), node.port, ip_address(VIP4), 80)
    with admitting(node.rig.pin_dir, [(Protocol.TCP, ends)], boot_ns()):
        node.receive(REQUEST)
        node.send(PAGE)
    assert node.meter.totals(node.before) == node.before


def test_udp_has_bytes_only(node):
    server = node.keep(node.rig.run(socket.socket, type=socket.SOCK_DGRAM))
    client = node.keep(node.rig.client.run(socket.socket, type=socket.SOCK_DGRAM))
    server.bind((VIP4, 53))
    client.sendto(b"who", (VIP4, 53))
    server.sendto(bytes(3000), server.recvfrom(9)[1])
    assert node.count("bytes_in", "bytes_out", "answers", rule=5) == (3, 3000, 0)


def test_long_polls_make_room_and_expire(node):
    node.receive(REQUEST)
    memory = node.meter._memory
    slots = len(node.meter._meter.waits)
    since_us = (boot_ns() // 1000 - 5_000_000) % 2**32
    memory[: 16 * slots] = (
        struct.pack("=IHBBII", since_us, 1, meter_module.lib.FARM_WAITS_ANSWER, 0, 0, 1 << 19) * slots
    )
    node.send(flags="SA", ack=0)
    node.receive(REQUEST)
    node.send(PAGE)
    assert node.count("waiting", "answers") == (slots - 1, 1)
    for _ in range(meter_module.lib.FARM_STRIPES):
        node.sample_after(600)
    assert node.count("waiting") == (0,)


@pytest.mark.parametrize("is_eager", [False, True], ids=["idle at first", "request before the tickets"])
@pytest.mark.parametrize(("newest", "tickets"), [("TLSv1_2", 2), ("TLSv1_3", 0), ("TLSv1_3", 1), ("TLSv1_3", 2)])
def test_tls_handshakes_and_tickets_are_no_answers(node, pem, newest, tickets, is_eager):
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(pem)
    serving.maximum_version = ssl.TLSVersion[newest]
    serving.num_tickets = tickets
    asking = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    asking.load_verify_locations(pem)
    client, server = node.pair()
    client = node.keep(asking.wrap_socket(client, server_hostname="farm", do_handshake_on_connect=False))
    server = node.keep(serving.wrap_socket(server, server_side=True, do_handshake_on_connect=False))
    for end in (client, server):
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        end.setblocking(False)
    while not client.version():
        for end in (server, client):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    for end in (client, server):
        end.settimeout(PATIENCE_S)
    if not is_eager:
        server.do_handshake()
        assert node.count("waiting") == (0,)

    say(client, server, REQUEST)
    assert node.count("waiting", "answers") == (0 if is_eager and tickets == 1 else 1, 0)
    say(server, client, PAGE)
    assert node.count("waiting", "answers") == (0, 1)


@pytest.mark.parametrize(("handshake_bytes", "tickets"), [(821, 2), (260, 1)], ids=["new session", "resumed"])
def test_a_quiet_websocket_waits_for_nothing_but_a_slow_request_does_after_goaway(node, handshake_bytes, tickets):
    listener = node.listen()

    def opened():
        client, server = node.connect(), node.keep(listener.accept()[0])
        say(client, server, record(22, 517))
        say(server, client, record(22, handshake_bytes))
        say(client, server, record(20, 80))
        for _ in range(tickets):
            say(server, client, record(23, 271))
        say(client, server, record(23, 300))
        address, port = client.getsockname()
        return client, server, ClientConnection(ip_address(address), port, ip_address(VIP4), 80)

    client, server, websocket = opened()
    slow_client, slow_server, slow = opened()
    say(server, client, record(23, 287))  # The answer 101 has the size of a ticket.
    assert node.meter.wait_of(KEY, websocket) is ClientWait.NONE
    time.sleep(PAUSE_S)

    say(server, client, record(23, 24))
    say(client, server, record(23, 28))
    say(slow_server, slow_client, record(23, 39))

    assert node.meter.wait_of(KEY, websocket) is ClientWait.NONE
    assert node.meter.wait_of(KEY, slow) is ClientWait.MAYBE


def test_a_request_between_two_tickets_is_not_answered_by_the_second(node):
    client, server = node.pair()
    say(client, server, record(22, 517))
    say(server, client, record(22, 821))
    say(client, server, record(20, 80))
    for _ in range(2):
        say(client, server, record(23, 86))
        say(server, client, record(23, 271))
    assert node.count("answers") == (0,)

    say(server, client, record(23, 281))
    assert node.count("answers") == (1,)


@pytest.mark.parametrize("newest", ["1.2", "1.3"])
def test_http2_counts_requests_and_no_control_frames(node, pem, tmp_path, newest):
    backend = node.listen("127.0.0.1", 81)
    (tmp_path / "nginx.conf").write_text(NGINX.format(vip=VIP4, pem=pem))
    nginx = node.keep(node.rig.run(subprocess.Popen, ["nginx", "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"]))
    try:
        until((tmp_path / "nginx.pid").exists)
        command = ["curl", "-sk", "--noproxy", "*", "--tls-max", newest, "-w", "%{http_version}", "-o", os.devnull]
        url = f"https://{VIP4}:80/a/page/with/the/number/[1-3]/of/three"
        curl = node.keep(node.rig.client.run(subprocess.Popen, [*command, url], stdout=subprocess.PIPE))
        for answered in range(3):
            with backend.accept()[0] as asked:
                asked.recv(1000)
                assert node.count("answers") == (answered,)
                asked.sendall(PAGE)
        assert curl.communicate()[0] == b"222"
    finally:
        nginx.kill()
    assert node.count("connections", "answers", "waiting") == (1, 3, 0)
    assert node.meter.sample([0])[0].by_result == Outcomes(good=BUCKET)


def test_a_filter_without_a_meter_gets_one_and_keeps_its_lease(rig):
    for name in ("meter", "traffic"):
        (rig.pin_dir / name).unlink()
    with pytest.raises(FarmError):
        TrafficMeter(rig.pin_dir)

    with closing(rig.attach()) as upgraded, Program.get(rig.pin_dir / "filter") as program, ExitStack() as held:
        node = Node(rig, held)
        rig.run(program.run_xdp, node.frame(REQUEST), rig.facts.ifindex)
        assert not upgraded.fresh_maps
        assert node.count("waiting") == (1,)
