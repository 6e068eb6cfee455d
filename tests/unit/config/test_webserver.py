# SPDX-License-Identifier: Apache-2.0
"""The sites and backends in the configurations of nginx and Apache, and a check's `host`."""

from dataclasses import astuple
from pathlib import Path

import pytest

from farmd.base.errors import ConfigError
from farmd.config.module.reader import parse_module
from farmd.config.webserver.apache import read_apache
from farmd.config.webserver.nginx import read_nginx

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


def test_nginx(save):
    found = read_nginx(save("http { include sites/*; } stream { server { proxy_pass 127.0.0.1:22; } }", NGINX))

    assert list(map(astuple, found.sites)) == [
        ("shop.example", "", 443),
        ("shop.example", "127.0.0.1", 80),
        ("blog.example", "", 80),
    ]
    assert set(found.sockets) == {"/run/app.sock", "82", "/run/b.sock", "9000"}
    assert not found.caches_files


def test_apache(save, tmp_path):
    found = read_apache(save(f'ServerRoot "{tmp_path}"\nIncludeOptional none/*\nInclude sites', APACHE), tmp_path / "x")

    assert list(map(astuple, found.sites)) == [("shop.example", "192.0.2.1", 443), ("shop.example", "", 0)]
    assert found.sockets == ["/run/php/php-fpm.sock", "8000"]
    assert found.caches_files


def host_of(value):
    return parse_module(f'[[check]]\nhttp = "http://192.0.2.1/"\nhost = {value}', Path("a/module.toml")).checks[0].host


def test_a_host_is_sent_as_browsers_send_it():
    assert host_of('"Bücher.Example."') == "xn--bcher-kva.example"


@pytest.mark.parametrize("value", ['""', "1", '"a..b"', '"a:80"', '"http://a"', r'"a\r\nCookie: b"', '"*.example"'])
def test_what_is_no_name_is_refused(value):
    with pytest.raises(ConfigError, match="not the name of a site"):
        host_of(value)
