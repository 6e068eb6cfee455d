# SPDX-License-Identifier: Apache-2.0
"""Findings about what the nginx or Apache behind a proxy knows of its clients."""

from farmd.base.findings.finding import warning

_HARM = "so its rules and logs may take every client for a node"

CLIENT_ADDRESS_UNPROVEN = warning(
    "client-address-unproven",
    "{program} of module {module} did not log the client's address of a test request in {cause}, " + _HARM,
    "Remove the site's own `set_real_ip_from` or `RemoteIPInternalProxy`, which hide farmd's. Let it log the address",
    runbook="proxy",
    logged_as="proxy.client_address_unproven",
)
CLIENT_ADDRESS_WITHOUT_LOG = CLIENT_ADDRESS_UNPROVEN.variant(
    text="farmd cannot prove that {program} of module {module} sees its clients' addresses: no site has an access log",
    remedy="Let a site log all of its requests to a file",
)
CLIENT_ADDRESS_NOT_SET_UP = CLIENT_ADDRESS_UNPROVEN.variant(
    text="farmd cannot set up {program} of module {module} for the proxy, " + _HARM + ": {cause}",
    remedy="Mend that, or let it take the client's address from X-Real-IP in requests from the nodes' addresses",
)
CLIENT_ADDRESS_NOT_LOADED = CLIENT_ADDRESS_UNPROVEN.variant(
    text="{program} of module {module} has not loaded the addresses of the proxies, " + _HARM + ": {cause}",
    remedy="Read its error log, and mend its settings. It needs its module realip or remoteip. farmd tries each minute",
)
CLIENT_ADDRESS_FORGEABLE = CLIENT_ADDRESS_UNPROVEN.variant(
    text="{program} of module {module} reads addresses from the header {cause}, which any client can send through "
    "the proxy. farmd does not let it trust the proxies, " + _HARM,
    remedy="Remove that `real_ip_header` or `RemoteIPHeader`, and name the CDN in the proxy's `trusted_proxies`",
)
CLIENT_ADDRESS_BREAKS_SITE = CLIENT_ADDRESS_UNPROVEN.variant(
    text="{cause} redirects to itself once {program} of module {module} sees its clients' addresses. "
    "farmd has undone that, " + _HARM,
    remedy="The application no longer learns that visitors use HTTPS. Tell it in the site's settings, as with "
    "`fastcgi_param HTTPS on;`. farmd tries again when they change",
)
APPLICATION_TOLD_HTTP = warning(
    "application-told-http",
    "nginx of module {module} tells the application of {sites} that visitors use plain HTTP, though they use HTTPS",
    "Write `proxy_set_header X-Forwarded-Proto $http_x_forwarded_proto;` in place of `$scheme`. For PHP or uWSGI, "
    "add `fastcgi_param HTTPS on;` or `uwsgi_param HTTPS on;`",
    runbook="proxy",
)
