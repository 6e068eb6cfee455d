# SPDX-License-Identifier: Apache-2.0
"""What a release leaves out of a developer's folder, with git and without."""

import os
import subprocess

import pytest

from farmd.base.files.checkout import left_out


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(os.fsencode(text))


def empty(names):
    return dict.fromkeys(names.split(), "")


@pytest.fixture(params=["with git", "without git"])
def checkout(request, tmp_path, monkeypatch):
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    if request.param == "without git":
        monkeypatch.setenv("PATH", "/nowhere")
    return tmp_path


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_ignored_files_are_left_out_as_git_reads_the_patterns(checkout, mark, line_end):
    patterns = [
        "secrets.json",
        "# a comment",
        "*.sqlite3  ",
        "!demo.sqlite3",
        "/top",
        "logs/",
        "a/**/z",
        "bad\\",
        "[",
        "!",
    ]
    write(checkout, {".gitignore": mark + line_end.join(patterns), "shop/.gitignore": "!secrets.json\n/local.py\n"})
    write(checkout, {".git/info/exclude": "mine\n"})
    private = "secrets.json db.sqlite3 top a/b/c/z shop/local.py shop/caf\udce9.sqlite3 mine .env shop/.env.local"
    public = "app.py demo.sqlite3 shop/top shop/logs shop/secrets.json shop/deep/local.py local.py a/b/c/y .envrc"
    write(checkout, empty(f"{private} {public} logs/today logs/demo.sqlite3"))

    assert left_out(checkout) == {".git", "logs", *private.split()}


def test_a_folder_within_a_checkout_follows_the_rules_above_it(checkout):
    write(checkout, {".gitignore": "*.key\n/site/draft.html\n"} | empty("site/index.html site/tls.key site/draft.html"))

    assert left_out(checkout / "site") == {"tls.key", "draft.html"}


@pytest.mark.parametrize("rules", [{".gitignore": "dist/"}, {".gitignore": "dist/*"}, {"dist/.gitignore": "*"}])
def test_a_build_that_is_ignored_whole_lacks_only_its_env_files(checkout, rules):
    write(checkout, rules | empty("dist/index.html dist/js/a.js dist/.htaccess dist/.env"))

    assert left_out(checkout / "dist") == {".env"}


def test_a_folder_below_a_repository_that_ignores_all_keeps_its_own_rules(checkout):
    write(checkout, {".gitignore": "*", "shop/.gitignore": "secrets.json"} | empty("shop/app.py shop/secrets.json"))

    assert left_out(checkout / "shop") == {"secrets.json"}


def test_a_copy_without_its_repository_keeps_its_rules(tmp_path):
    write(tmp_path, {".gitignore": "secrets.json\n"} | empty("app.py secrets.json theme/.hg/store"))

    assert left_out(tmp_path) == {"secrets.json", "theme/.hg"}


def test_a_needed_file_stays_and_its_ignored_neighbours_do_not(checkout):
    write(checkout, {".gitignore": "certs/\nconf/\n"} | empty("a.py certs/site.pem certs/ca.key conf/a/b conf/.git/x"))

    assert left_out(checkout, needed=["certs/site.pem", "conf"]) == {".git", "certs/ca.key", "conf/.git"}
