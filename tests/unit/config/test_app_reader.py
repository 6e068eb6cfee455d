# SPDX-License-Identifier: Apache-2.0
"""farm-app.toml: what it means, and how each mistake is named."""

import pytest

from farmd.base.errors import ConfigError
from farmd.config.app.reader import load_app, parse_app
from farmd.config.app.values import Instances, Timer, Worker

SHOP = """\
name = "shop"
hosts = ["shop.example.com", "WWW.Shop.example.com."]
health = "/up"
prepare = "python3 -m venv venv && venv/bin/pip install -r requirements.txt"
migrate = "venv/bin/python manage.py migrate --noinput"
static = { "/static/" = "staticfiles" }

[web]
command = "venv/bin/gunicorn --bind 0.0.0.0:$PORT shop.wsgi"

[worker.mail]
command = "venv/bin/huey_consumer shop.huey"
instances = "one"

[timer.cleanup]
command = "venv/bin/python manage.py clearsessions"
schedule = "daily"
"""


def test_a_whole_file_is_read():
    app = parse_app(SHOP)
    assert (app.name, app.hosts, app.health) == ("shop", ("shop.example.com", "www.shop.example.com"), "/up")
    assert app.static == {"/static/": "staticfiles"}
    assert app.workers == (Worker("mail", "venv/bin/huey_consumer shop.huey", Instances.ONE, "SIGINT"),)
    assert app.timers == (Timer("cleanup", "venv/bin/python manage.py clearsessions", "daily"),)
    assert app.command_of("worker-mail") == "venv/bin/huey_consumer shop.huey"
    assert app.command_of("worker-gone") == ""


def test_a_file_from_windows_means_the_same(tmp_path):
    text = SHOP.replace('migrate = "venv/bin/python manage.py migrate --noinput"', 'migrate = """\na\nb\n"""')
    (tmp_path / "farm-app.toml").write_bytes(text.replace("\n", "\r\n").encode("utf-16"))
    assert load_app(tmp_path) == parse_app(text)


@pytest.mark.parametrize(
    ("old", "new", "line", "cause"),
    [
        ('"shop"', '"../etc"', 1, "cannot name an application"),
        ('"shop"', '"shop-jobs"', 1, "a module of its own"),
        ('"shop.example.com"', '"https://shop.example.com"', 2, '"hosts" is "https://shop.example.com"'),
        ('"shop.example.com"', '"a b\\nc"', 2, "not a host name"),
        ('"/up"', '"up"', 3, "not the path of a page"),
        ("prepare", "prepar", 4, 'unknown table or key "prepar"'),
        ('"staticfiles"', '"../blog"', 6, "not a folder inside"),
        ('"staticfiles"', '"/etc"', 6, "not a folder inside"),
        ('"staticfiles"', '"."', 6, "not a folder inside"),
        ('"/static/"', '"/a;b/"', 6, "not the beginning of a URL's path"),
        ("[web]", "[environment]\nPORT = 80\n[web]", 9, "farmd chooses the port"),
        ("[web]", "[worker.web]", 1, "there is no [web] table"),
        ("[worker.mail]", '[worker."a b"]', 11, "cannot name a worker"),
        ("[worker.mail]", "[worker]", 12, "[worker] has no name"),
        ("[worker.mail]", "[[worker]]", 11, "not tables with names"),
        ('"one"', '"two"', 13, '"instances" in [worker.mail] is "two"'),
        ('schedule = "daily"', "", 15, "[timer.cleanup] has no schedule"),
        ('"daily"', '"daily\\nExecStart=id"', 17, "not a schedule"),
    ],
)
def test_a_mistake_is_named_with_its_line(old, new, line, cause):
    with pytest.raises(ConfigError) as raised:
        parse_app(SHOP.replace(old, new, 1))
    problem = raised.value.problems[0]
    assert (problem.line, problem.file) == (line, "farm-app.toml")
    assert cause in problem.cause


def test_a_link_is_not_followed(tmp_path):
    (tmp_path / "other").write_text(SHOP)
    (tmp_path / "farm-app.toml").symlink_to("other")
    with pytest.raises(ConfigError, match="not a plain file"):
        load_app(tmp_path)
