# SPDX-License-Identifier: Apache-2.0
"""Where the kernel lets an application write, and what farmd reads from a program that it has refused."""

import os
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from farmd.base.errors import ConfigError
from farmd.base.findings.catalogue.application_data import DATABASE_IN_RELEASE, MEDIA_UNDECLARED
from farmd.config.app.reader import parse_app
from farmd.files.shared_paths.sandbox import in_thread
from farmd.modules.apps.confinement import confine
from farmd.modules.apps.refused_writes import DATABASE, refused_places
from farmd.modules.apps.review import review_release
from farmd.modules.apps.upload_links import link_uploads, unlink_uploads
from tests.raising import raises_kind


def app_with(lines=""):
    return parse_app(f'name = "shop"\nhosts = ["shop.example.com"]\nweb.command = "true"\n{lines}')


def write(folder, name, text=""):
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(text)


def make_database(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    with closing(sqlite3.connect(path)) as database:
        database.execute("create table orders (id)")


@pytest.fixture
def release(tmp_path):
    for name in ("release", "home", "uploads/media"):
        (tmp_path / "shop" / name).mkdir(parents=True)
    (tmp_path / "exports").mkdir()
    return tmp_path / "shop/release"


def run_confined(release, script, lines=""):
    def run():
        confine(app_with(lines), release)
        environment = {"HOME": str(release.with_name("home")), "PATH": os.environ["PATH"], "LANG": "C.UTF-8"}
        return subprocess.run(["bash", "-ec", script], cwd=release, env=environment, capture_output=True, text=True)

    return in_thread(run).result()


def writable(release, names, lines=""):
    script = "mkdir -p $(dirname {0}); echo a >{0}"
    return [name for name in names if not run_confined(release, script.format(name), lines).returncode]


def test_a_process_writes_to_its_uploads_and_disposable_folders_and_nowhere_else_in_its_folder(release):
    write(release, "code.py")
    link_uploads(release / "media", release.with_name("uploads") / "media")
    allowed = ["media/a/b", "var/cache/a/b", "~/.config/a", "~/.cache/a", "~/.npm/_logs/a", "../../exports/a"]
    refused = ["code.py", "new", "data/a", "var/a", "~/a", "~/data/a", "../a"]

    assert (
        writable(release, allowed + refused, 'uploads = ["media"]\ndisposable = ["var/cache", "~/.config"]') == allowed
    )
    assert run_confined(release, "rm code.py").returncode


@pytest.mark.parametrize(
    ("sign", "allowed", "refused"),
    [
        ("manage.py", ["logs/django.log"], ["db.sqlite3", "media/a"]),
        ("config/application.rb", ["tmp/pids/server.pid", "tmp/cache/bootsnap/a", "log/a.log"], ["storage/a"]),
        (
            "artisan",
            ["storage/framework/views/a.php", "storage/logs/laravel.log", "bootstrap/cache/config.php"],
            ["storage/app/a", "database/database.sqlite"],
        ),
        (".next/BUILD_ID", [".next/cache/images/a", ".next/server/app/a.html"], ["public/a", ".next/a"]),
        (".next/standalone/.next/BUILD_ID", [".next/standalone/.next/cache/a"], [".next/standalone/a"]),
    ],
)
def test_the_caches_and_logs_of_a_framework_need_no_declaration(release, sign, allowed, refused):
    write(release, sign)
    assert writable(release, allowed + refused) == allowed


def test_a_disposable_folder_that_is_a_link_opens_nothing(release):
    (release / "tmp").symlink_to(".")
    assert writable(release, ["a", "tmp/a"], 'disposable = ["tmp"]') == []


@pytest.mark.parametrize("name", ["", ".", "~", "~/", "~/.", "/var/lib", "../a", "~/../release", "a b", "media/thumbs"])
def test_a_disposable_folder_lies_inside_and_is_no_upload(name):
    with pytest.raises(ConfigError):
        app_with(f'uploads = ["media"]\ndisposable = ["{name}"]')


@pytest.mark.parametrize(
    ("script", "places"),
    [
        ("mkdir -p data/a/b", {"data"}),
        ("echo a >public/a.txt", {"public"}),
        ("touch ~/.token", {"~/.token"}),
        (f"{sys.executable} -c 'import os; os.makedirs(os.path.abspath(\"public/up/a\"))'", {"public/up"}),
        (f'{sys.executable} -c \'open("debug.log", "a")\'', {"debug.log"}),
        (f'{sys.executable} -c \'import sqlite3; sqlite3.connect("a.db").execute("create table a (b)")\'', {DATABASE}),
        ("./public/script", set()),
    ],
)
def test_the_folder_is_read_from_the_words_of_a_refused_program(release, script, places):
    write(release, "public/script")
    assert refused_places(run_confined(release, script).stderr.splitlines(), release) == places


@pytest.mark.parametrize(
    ("line", "places"),
    [
        ("Error: EACCES: permission denied, mkdir '{}/data'", {"data"}),
        ("Error: EACCES: permission denied, rename '/tmp/a' -> '{}/data'", {"data"}),
        ("Errno::EACCES (Permission denied @ dir_s_mkdir - {}/storage)", {"storage"}),
        ("file_put_contents({}/data): Failed to open stream: Permission denied", {"data"}),
        ("open {}/data: permission denied", {"data"}),
        ("PermissionError: [Errno 13] Permission denied: '/etc/shadow'", set()),
        ("psycopg2.errors.InsufficientPrivilege: permission denied for table orders", set()),
        ("django.db.utils.ProgrammingError: permission denied for schema public", set()),
        ("ERROR:  permission denied for table orders", set()),
        ("ERROR: permission denied for table orders", set()),
        ("Forbidden (Permission denied): /admin/", set()),
        ("Control server error: [Errno 13] Permission denied", set()),
    ],
)
def test_other_languages_words_are_read_and_other_denials_are_not(release, line, places):
    assert refused_places([line.format(release)], release) == places


def test_undoing_a_link_leaves_all_files_in_both_places_without_those_of_syncthing(release):
    folder = release.with_name("uploads") / "media"
    write(release, "media/a/mine", "mine")
    write(folder, ".stfolder/id")
    link_uploads(release / "media", folder)

    unlink_uploads(release / "media", folder)

    assert not (release / "media").is_symlink()
    assert os.listdir(release / "media") == ["a"]
    assert (release / "media/a/mine").read_text() == (folder / "a/mine").read_text() == "mine"


@pytest.mark.parametrize("setting", ['BASE_DIR / "media"', "os.path.join(BASE_DIR, 'media/')  # uploads"])
def test_djangos_media_root_must_be_declared_unless_uploads_go_elsewhere(release, setting):
    write(release, "manage.py")
    write(release, "shop/settings.py", f"MEDIA_ROOT = {setting}\n")
    with raises_kind(MEDIA_UNDECLARED, folder="media"):
        review_release(app_with(), release)
    review_release(app_with('uploads = ["media"]'), release)

    write(
        release, "shop/settings/production.py", 'STORAGES = {"default": {"BACKEND": "storages.backends.s3.S3Storage"}}'
    )
    review_release(app_with(), release)


@pytest.mark.parametrize("name", ["db.sqlite3", "database/database.sqlite", "tmp/a.db", "var/a.db"])
def test_a_release_may_bring_a_database_only_to_read_it(release, name):
    make_database(release / "tables/cities.sqlite3")
    review_release(app_with(), release)

    make_database(release / name)
    with raises_kind(DATABASE_IN_RELEASE, names=[name]):
        review_release(app_with('disposable = ["var"]'), release)
