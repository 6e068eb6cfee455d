# SPDX-License-Identifier: Apache-2.0
"""Debian's services for which farmd has no template: how a person sets each up, and what its clients do."""

from dataclasses import dataclass

from farmd.lab.plan import VIP

PACKAGES = (
    *("postfix", "beanstalkd", "ruby", "ruby-beaneater", "etcd-server", "etcd-client", "docker-registry"),
    *("rrdcached", "rrdtool", "isc-dhcp-server", "dovecot-imapd"),
)


@dataclass(frozen=True)
class OrdinaryService:
    """`set_up` runs on both nodes. `store` saves the number $N, and `read` prints all saved numbers."""

    unit: str
    directories: tuple[str, ...]
    set_up: str
    store: str
    read: str
    is_read_on_server: bool = False


_QUEUE = f"""ruby -rbeaneater -e 'tube = Beaneater.new("{VIP}:11300").tubes["work"]"""
_ETCDCTL = f"etcdctl --endpoints http://{VIP}:2379"
_BLOBS = f"http://{VIP}:5000/v2/shop/blobs"
_DIGEST = "sha256:$(echo $N | sha256sum | cut -c-64)"
_RRD = f"--daemon {VIP}:42217 load.rrd"
_EPOCH_S = 1_700_000_000

SERVICES = (
    OrdinaryService(
        "postfix",
        ("/var/spool/postfix", "/var/lib/postfix", "/var/mail"),
        # The mail stays in the queue until somebody flushes that. postconf would add two settings in a random order.
        set_up="useradd ann; postconf defer_transports=local; postconf smtpd_peername_lookup=no",
        store=f"echo Subject: $N | curl -sS -m 20 smtp://{VIP} --mail-from a@localhost --mail-rcpt ann@localhost -T -",
        read="postqueue -f; sed -n 's/^Subject: //p' /var/mail/ann",
        is_read_on_server=True,
    ),
    OrdinaryService(
        "beanstalkd",
        ("/var/lib/beanstalkd",),
        set_up="sed -i 's/127.0.0.1/0.0.0.0/; s/^#BEANSTALKD_EXTRA/BEANSTALKD_EXTRA/' /etc/default/beanstalkd",
        store=f"{_QUEUE}; tube.put(ARGV[0])' $N",
        read=f"{_QUEUE}; puts tube.reserve.body while tube.peek(:ready)'",
    ),
    OrdinaryService(
        "etcd",
        ("/var/lib/etcd",),
        set_up=f"""printf '%s\\n' ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 \\
            ETCD_ADVERTISE_CLIENT_URLS=http://{VIP}:2379 >>/etc/default/etcd""",
        store=f"{_ETCDCTL} put key$N $N",
        read=f"{_ETCDCTL} get --prefix key --print-value-only",
    ),
    OrdinaryService(
        "docker-registry",
        ("/var/lib/docker-registry",),
        set_up="sed -i '/^auth:/,/path:/d' /etc/docker/registry/config.yml",
        store=f"""upload=$(curl -fsS -m 20 -X POST -w '%header{{location}}' {_BLOBS}/uploads/)
            echo $N | curl -fsS -m 20 -T - "$upload&digest={_DIGEST}" """,
        read=f"N=1; while curl -fsS -m 20 {_BLOBS}/{_DIGEST}; do N=$((N + 1)); done",
    ),
    OrdinaryService(
        "rrdcached",
        ("/var/lib/rrdcached",),
        set_up="echo NETWORK_OPTIONS=-L >>/etc/default/rrdcached",
        # An update is only in memory, and after a failover the flush succeeds without it. So the client looks.
        store=f"""[ $N != 1 ] || rrdtool create {_RRD} -b {_EPOCH_S} -s 1 DS:n:GAUGE:9:U:U RRA:LAST:0:1:9999
            rrdtool update {_RRD} $(({_EPOCH_S} + N)):$N; rrdtool flushcached {_RRD}
            [ $(rrdtool last {_RRD}) = $(({_EPOCH_S} + N)) ]""",
        read=f"rrdtool fetch {_RRD} LAST -s {_EPOCH_S} -e s+999 | awk '/e\\+/ {{ print $2 + 0 }}'",
    ),
)
