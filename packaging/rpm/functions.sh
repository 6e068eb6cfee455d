# Links farmd to the system's python3 if that has one of the versions named, else to one that is installed beside it.
choose_python() {
    for version in "$@"; do
        if [ "$(realpath /usr/bin/python3)" = "/usr/bin/python$version" ]; then ln -sfn /usr/bin/python3 "$python" && return; fi
    done
    for version in 3.12 "$@"; do
        if [ -x "/usr/bin/python$version" ]; then ln -sfn "/usr/bin/python$version" "$python" && return; fi
    done
    echo "farmd: it needs one of the Pythons $*: dnf install python3.12; dnf reinstall farmd" >&2
    return 1
}
