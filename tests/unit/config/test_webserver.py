# SPDX-License-Identifier: Apache-2.0
"""The sites and backends in the configurations of nginx and Apache, and a check's `host`."""

from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.config.module.reader import parse_module
from farmd.config.webserver.apache import read_apache
from farmd.config.webserver.nginx import NginxBuild, read_nginx
from farmd.config.webserver.outline import SiteLog

NGINX = r"""
upstream app { server unix:/run/app.sock fail_timeout=0; server 192.0.2.9:81; server [::1]:82 backup; }
upstream unused { server 127.0.0.1:83; }
server { listen 80 default_server; server_name _ localhost 192.0.2.1; }
# server { server_name old.example; }
server {
    server_name *.shop.example "~^w{3}\." Shop.Example;  # Zürich's
    listen [::]:443 ssl; listen 443 quic; listen 127.0.0.1; listen unix:/run/nginx.sock;
    add_header Note "a; } # b";
    location /a#b { proxy_pass http://app${request_uri}; }
    location ~ \.php$ { if ($x) { proxy_pass http://unix:/run/b.sock:/c/; } fastcgi_pass localhost:9000; }
}
server{server_name .blog.example;}
include sites/*;
"""
APACHE = r"""
Define site shop.example
LoadModule php_module /usr/lib/apache2/modules/libphp8.2.so
<VirtualHost *:80>
    #ServerName old.example
</VirtualHost>
<virtualhost 192.0.2.1:443 \
        [::]:*>
    ServerAlias alias.example
    servername https://${site}:443
    <FilesMatch "\.php$">
        SetHandler "proxy:unix:/run/php/php-fpm.sock|fcgi://localhost"
    </FilesMatch>
    ProxyPass /a http://127.0.0.1:8000/ retry=0
    ProxyPass /b http://192.0.2.9:8001/
</virtualhost>
Include sites/
"""


@pytest.fixture(params=[("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("latin-1", "\n")])
def save(request, tmp_path):
    def write(main, site):
        (tmp_path / "sites").mkdir()
        (tmp_path / "sites/shop").write_text(site, request.param[0], newline=request.param[1])
        (tmp_path / "main").write_text(main)
        return tmp_path / "main"

    return write


def places(outline):
    return [(site.name, at.address, at.port) for site in outline.sites if site.name for at in site.listeners]


def targets(logs):
    return [log.target for log in logs]


def test_nginx(save):
    found = read_nginx(save("http { include sites/*; } stream { server { proxy_pass 127.0.0.1:22; } }", NGINX))

    assert places(found) == [
        ("shop.example", "", 443),
        ("shop.example", "127.0.0.1", 80),
        ("blog.example", "", 80),
    ]
    assert set(found.sockets) == {"/run/app.sock", "82", "/run/b.sock", "9000"}
    assert not found.caches_files


def test_apache(save, tmp_path):
    found = read_apache(save(f'ServerRoot "{tmp_path}"\nIncludeOptional none/*\nInclude sites', APACHE), tmp_path / "x")

    assert places(found) == [("shop.example", "192.0.2.1", 443), ("shop.example", "", 0)]
    assert found.sockets == ["/run/php/php-fpm.sock", "8000"]
    assert found.caches_files


NGINX_FILES = r"""
access_log logs/main.log main buffer=32k;
root /srv/all;
map $a $b { root /no; access_log /no; }
server { server_name inherits.example; }
server { server_name quiet.example; access_log off; location / { root html; } location = /50x.html { root /errors; } }
server {
    server_name own.example www.own.example;
    set $base /srv/own;
    root ${base}/public/;
    access_log "/var/log/$host.log" combined buffer=32k flush=1s;
    access_log /var/log/$year.log combined gzip if=$bad;
    access_log syslog:server=unix:/dev/log;
    location /api/ { access_log /var/log/api.log; proxy_pass http://127.0.0.1:81; }
    location /media/ { alias /data/media/; }
    location /.well-known/acme-challenge/ { root /tokens; }
}
"""


def test_the_logs_and_roots_of_nginx_are_inherited_replaced_and_filled_in(save):
    found = read_nginx(save("http { include sites/*; }", NGINX_FILES), NginxBuild(Path("/prefix")))
    inherits, quiet, own = found.sites

    assert inherits.logs == found.logs == [SiteLog("/prefix/logs/main.log", is_buffered=True)]
    assert (inherits.root, quiet.root, own.root) == ("/srv/all", "/prefix/html", "/srv/own/public")
    assert (quiet.logs, quiet.part_roots) == ([], [])
    assert own.logs == [
        SiteLog("/var/log/own.example.log"),
        SiteLog("/var/log/$year.log", is_compressed=True, is_conditional=True),
        SiteLog("syslog:server=unix:/dev/log"),
    ]
    assert targets(own.part_logs) == ["/var/log/api.log", "/var/log/www.own.example.log"]
    assert (own.part_roots, own.passed) == (["/data/media"], ["/api/"])


def test_without_any_access_log_nginx_writes_the_one_that_was_compiled_in(save):
    found = read_nginx(save("http { include sites/*; }", "server { listen 80; }"))

    assert targets(found.sites[0].logs) == ["/var/log/nginx/access.log"]


@pytest.mark.parametrize(
    "lua",
    [
        "local answer = {ok=true}",
        "if #t > 0 then return {{1},{2}} end",
        "-- it's a } comment\n",
        "ngx.say('}', \"{\", [==[ ]] } ]==]) --[[ \n } ]]",
    ],
)
def test_a_block_of_lua_hides_no_site(save, lua):
    site = f"server {{ server_name a.example; location / {{ content_by_lua_block {{ {lua} }} }} listen 81; }}"
    found = read_nginx(save("http { include sites/*; }", f"{site} server {{ server_name *.b.example; }}"))

    assert places(found) == [("a.example", "", 81), ("www.b.example", "", 80)]


APACHE_FILES = r"""
Listen 80
Listen 443
ServerName main.example
DocumentRoot "htdocs"
CustomLog ${APACHE_LOG_DIR}/other.log vhost_combined
Alias /icons/ /usr/share/icons/
<VirtualHost _default_:443>
</VirtualHost>
<VirtualHost *:443>
    ServerName own.example
    DocumentRoot /srv/own/
    Alias /media /data/media
    ProxyPass /static !
    <Location /api>
        ProxyPass http://127.0.0.1:81/
    </Location>
    TransferLog logs/own_log
    CustomLog /var/log/some.log "%h %l %u %t \"%r\" %>s" env=!quiet
    CustomLog "|/usr/bin/rotatelogs -l -L /var/log/now.log /var/log/%F.log 86400" combined
    CustomLog "||/usr/bin/rotatelogs -t /var/log/only.log 5M" combined
    CustomLog "|/usr/bin/cronolog --symlink=/var/log/link.log /var/log/%Y.log" combined
    CustomLog "|/usr/bin/rotatelogs /var/log/dated 86400" combined
</VirtualHost>
"""


def test_the_logs_and_roots_of_apache_are_inherited_replaced_and_filled_in(save, tmp_path):
    file = save("Include sites", APACHE_FILES)
    found = read_apache(file, tmp_path, {"APACHE_LOG_DIR": "/var/log/apache2"})
    inherits, own, main = found.sites

    assert places(found) == [("main.example", "", 443), ("own.example", "", 443), ("main.example", "", 80)]
    assert inherits.logs == main.logs == found.logs == [SiteLog("/var/log/apache2/other.log")]
    assert (inherits.root, inherits.part_roots) == (f"{tmp_path}/htdocs", [])
    assert (own.root, own.part_roots, own.passed) == ("/srv/own", ["/data/media"], ["/api"])
    assert targets(own.logs) == [
        f"{tmp_path}/logs/own_log",
        *(f"/var/log/{name}.log" for name in ("some", "now", "only", "link")),
        "|/usr/bin/rotatelogs /var/log/dated 86400",
    ]
    assert targets(log for log in own.logs if log.is_conditional) == ["/var/log/some.log"]


def host_of(value):
    return parse_module(f'[[check]]\nhttp = "http://192.0.2.1/"\nhost = {value}', Path("a/module.toml")).checks[0].host


def test_a_host_is_sent_as_browsers_send_it():
    assert host_of('"Bücher.Example."') == "xn--bcher-kva.example"


@pytest.mark.parametrize("value", ['""', "1", '"a..b"', '"a:80"', '"http://a"', r'"a\r\nCookie: b"', '"*.example"'])
def test_what_is_no_name_is_refused(value):
    with pytest.raises(ConfigError, match="not the name of a site"):
        host_of(value)
