# SPDX-License-Identifier: Apache-2.0
"""Findings and refusals about a module's HAProxy, and about what it sees of the application."""

from farmd.base.errors import BadRequest
from farmd.base.findings.catalogue.balancing import CLIENTS_GET_ERRORS, NODE_FAILS_CLIENTS
from farmd.base.findings.finding import Severity, error, refusal, warning

HAPROXY_MISSING = refusal(
    "haproxy-missing",
    "HAProxy",
    "it is not installed on {me}",
    "Install it on every node, with `apt install haproxy` or `dnf install haproxy`",
    runbook="proxy",
)
NGINX_MISSING = refusal(
    "nginx-missing",
    "module {module}",
    "its static files need nginx, which is not installed on {me}",
    "Install it on every node, with `apt install nginx` or `dnf install nginx`",
    runbook="proxy",
)
HAPROXY_REJECTS = refusal(
    "proxy-settings-invalid",
    "module {module}",
    "HAProxy on {me} rejects its settings: {cause}",
    "Correct `lines` or `certificates` in its [proxy] table",
    runbook="proxy",
)
PROXY_LACKS_CERTIFICATE = HAPROXY_REJECTS.variant(
    text="it serves HTTPS, but {me} has no certificate of certbot",
    remedy="Begin with --port 80, and get one with `farmctl cluster certbot -d NAME`. Or set `certificates`",
)
PROXY_NEW_TARGET_SILENT = HAPROXY_REJECTS.variant(
    about="the proxy's new `to`",
    text="nothing listens on port {port} of {me}, so all requests would fail",
    remedy="Keep port {old_port}, or let the application listen on the new one first",
)
PROXY_PORT_TAKEN = refusal(
    "proxy-port-taken",
    "module {module}",
    "{program} listens on port {port} of {me} already",
    "Let it listen on another port, such as 8080, on every node. Or give the proxy other ports with --port",
    runbook="proxy",
)
SITES_PORT_TAKEN = PROXY_PORT_TAKEN.variant(
    remedy="If nobody needs it, stop it on every node with `systemctl disable --now`. Otherwise let it listen on "
    "port 8080, and give it its host names with `farmctl module add proxy --to MODULE:8080 --host NAME`",
)
STATIC_PORT_TAKEN = PROXY_PORT_TAKEN.variant(
    remedy="The nginx for its static files needs that port. Free it, or set `static_port` in the [site] table"
)
PROXY_TARGET_INVALID = refusal(
    "proxy-target-invalid",
    "--to",
    "{module} needs the application's module and port{to:?, and {to} is not that}",
    "Write shop:8000 in --to, for example",
    raises=BadRequest,
)
TARGET_WITHOUT_PROXY = PROXY_TARGET_INVALID.variant(text="{module} is not a proxy", remedy="Leave --to and --host out")
HOSTS_WITHOUT_MODULE = PROXY_TARGET_INVALID.variant(
    text="there is no module {module} with a module.toml",
    remedy="Add it with `farmctl module add`, or convert its package with `farmctl module convert`",
)
HOSTS_OF_APPLICATION = PROXY_TARGET_INVALID.variant(
    text="{module} has its host names from its farm-app.toml", remedy="Change `hosts` there, and deploy it"
)
PROXY_TARGET_SILENT = PROXY_TARGET_INVALID.variant(
    text="nothing listens on port {port} at {address}, where the other nodes would reach {me}",
    remedy="Start the application, and let it listen on all addresses. 127.0.0.1 is not enough",
)

PROXY_OUTDATED = error(
    "proxy-outdated",
    "the HAProxy of {module} runs with old settings or certificates: {cause}",
    "Mend that, and farmd loads the new ones. `journalctl -u farm-proxy@{module}` has HAProxy's log",
    runbook="proxy",
    after_s=10.0,
    logged_as="proxy.outdated",
)
SITE_WITHOUT_PROXY = warning(
    "site-without-proxy",
    "nothing sends {module} the requests for its host names, because the cluster has no proxy",
    "Add one with `farmctl module add proxy`",
    runbook="proxy",
    after_s=30.0,
)
ACME_ACCOUNT_MISSING = warning(
    "acme-account-missing",
    "farmd cannot get certificates for {hosts}, because the cluster has no account at a certificate authority",
    "Run once: `farmctl cluster certbot --agree-tos -m YOUR-MAIL-ADDRESS`. Or give your own with `farmctl cluster "
    "certificate CHAIN.pem KEY.pem --host NAME`. A site that is meant to be plain HTTP says `https = false`",
    runbook="proxy",
    after_s=10.0,  # A node that has just joined may not have the names' own certificates yet.
    varying=("hosts",),
)
HOST_CERTIFICATE_REFUSED = warning(
    "host-without-certificate",
    "{host} of {module} has got no certificate: {cause}",
    "The name must lead to port 80 of the proxy's VIP, also from the internet; {log} has certbot's output. farmd tries "
    "again when the name's addresses change, and after growing pauses. To try now: `farmctl cluster certbot -d {host}`",
    runbook="proxy",
    after_s=15.0,  # The proxy needs some seconds to see a new certificate.
    logged_as="proxy.certificate",
    varying=("cause",),
)
HOST_NOT_IN_DNS = HOST_CERTIFICATE_REFUSED.variant(
    text="{host} of {module} is not in the DNS, and has got no certificate: {cause}",
    remedy="Point the name at the proxy's VIP, and farmd tries again. {log} has certbot's output",
)
HOST_CERTIFICATE_LIMITED = HOST_CERTIFICATE_REFUSED.variant(
    remedy="The authority issues no more for this domain now. farmd tries again after growing pauses, with many names "
    "in one certificate. {log} has certbot's output",
)
PROXY_CERTIFICATE_EXPIRES = warning(
    "proxy-certificate-expires",
    "the certificate of {module} for {site}, {path}, {days:?expires in about {days} days}{has_ended:?has expired}"
    "{more:?, like {more} more}",
    "Renew it; for one of certbot, `certbot renew` says what fails. If no site needs it, take it out of "
    "`certificates`, or run `certbot delete`",
    runbook="proxy",
    logged_as="proxy.certificate",
    varying=("days", "more"),
)
PROXY_CERTIFICATE_EXPIRED = PROXY_CERTIFICATE_EXPIRES.variant(severity=Severity.ERROR)
APPLICATION_UNREACHABLE = error(
    "application-unreachable",
    "the {many:?proxies}{one:?proxy} on {proxies} cannot connect to {group} on {server}",
    "Run `farmctl node firewall --open` on {server}, and see that the application listens on all addresses there",
    runbook="proxy",
    varying=("proxies", "many", "one"),
)
REQUESTS_REPEATED = NODE_FAILS_CLIENTS.variant(
    text="{group} on {server} fails requests that other nodes answer{repeated:?: {repeated} in the last seconds}. "
    "The proxies retry a GET, but not a POST{is_out:?; they leave it out, and try it again each minute at the latest}",
    remedy="Read the application's error log on {server}",
    runbook="proxy",
    varying=("repeated", "is_out"),
)
FEW_REQUESTS_REPEATED = REQUESTS_REPEATED.variant(severity=Severity.WARNING)
APPLICATION_HANGS = REQUESTS_REPEATED.variant(
    text="{group} on {server} answers nothing, so the proxies leave it out until it does",
    remedy="Look at the load of {server}, and at the application's log. It may have too few workers",
)
REQUESTS_FAIL = CLIENTS_GET_ERRORS.variant(
    text="{failed} of the last {requests} requests to {group} have failed, and repeats on other nodes did not help",
    varying=("failed", "requests"),
)
