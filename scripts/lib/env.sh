# Sourced by the other scripts. Changes to the project's root and sets $python to the interpreter of .venv. Creates .venv
# if it is missing or pyproject.toml has changed. Works with bash 3.2, which macOS has.

set -eu
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
cd "$root"

say() { printf '%s\n' "$*" >&2; }

# Prints the newest Python that starts. A command on PATH may only be a shim for a version that is not installed.
find_python() {
    local name
    for name in ${PYTHON:-} python3.14 python3.13 python3.12 python3.11 python3 python; do
        if "$name" -c 'import sys; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1; then
            command -v "$name"
            return
        fi
    done
}

# install_line PACKAGES...: print the command that installs these packages, which are given by their Debian names.
install_line() {
    local sudo=""
    [ "$(id -u)" = 0 ] || sudo="sudo "
    if command -v apt-get >/dev/null 2>&1; then
        say "    ${sudo}apt-get install -y $*"
    elif command -v brew >/dev/null 2>&1; then
        say "    brew install python@3.13"
    else
        say "    install these packages (Debian names): $*"
    fi
}

# Prints everything that the machine lacks, and sets $missing to the list of packages.
check_machine() {
    local version
    missing=""
    base_python=$(find_python)
    if [ -z "$base_python" ]; then
        say "error: no Python 3.11 or later on PATH"
        missing="python3 python3-venv"
        base_python=python3
    elif ! "$base_python" -c 'import venv, ensurepip' >/dev/null 2>&1; then
        version=$("$base_python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
        say "error: $base_python cannot create virtual environments: its venv or ensurepip module is missing"
        missing="python$version-venv"
    fi
    # The renderer (mitsuba, drjit) needs this library, and small container images lack it.
    if [ "$(uname -s)-$(uname -m)" = Linux-x86_64 ] && ! has_libatomic; then
        say "error: libatomic.so.1 is missing, which the renderer (mitsuba) needs"
        missing="$missing libatomic1"
    fi
}

has_libatomic() {
    if command -v "$base_python" >/dev/null 2>&1; then
        "$base_python" -c 'import ctypes; ctypes.CDLL("libatomic.so.1")' >/dev/null 2>&1
    else
        ls /lib/x86_64-linux-gnu/libatomic.so.1 /usr/lib/x86_64-linux-gnu/libatomic.so.1 /usr/lib64/libatomic.so.1 \
            >/dev/null 2>&1
    fi
}

# Prints what .venv depends on: pyproject.toml, the version of Python, and the path of the project.
stamp_of_env() {
    "$base_python" -c '
import hashlib, pathlib, sys
print(hashlib.sha256(pathlib.Path("pyproject.toml").read_bytes()).hexdigest(), sys.version.split()[0], pathlib.Path.cwd())'
}

# install PYTHON ARGS...: install packages for this interpreter. uv takes 7 seconds for what takes pip 35. If uv fails, for
# example because only the settings of pip name the package index, use pip. Repeat pip after a damaged download, which it
# detects but does not repeat itself.
install() {
    local for_python=$1 try
    shift
    if [ -x .venv/uv/bin/uv ]; then
        # The error of uv is hidden: it does not matter if pip succeeds, and otherwise pip prints its own.
        .venv/uv/bin/uv pip install -q --python "$for_python" "$@" 2>/dev/null && return
        say "using pip instead of uv, which takes a little longer ..."
    fi
    .venv/bin/python -m pip --version >/dev/null 2>&1 || .venv/bin/python -m ensurepip --default-pip >/dev/null
    for try in 1 2 3; do
        .venv/bin/python -m pip --python "$for_python" install -qq --disable-pip-version-check "$@" && return
        say "pip install failed (attempt $try of 3)"
    done
    return 1
}

make_env() {
    local stamp
    check_machine
    if [ -n "$missing" ]; then
        say "try:"
        # shellcheck disable=SC2086
        install_line $missing
        exit 1
    fi
    python="$root/.venv/bin/python"
    stamp=$(stamp_of_env)
    if [ -x "$python" ] && [ "$(cat .venv/stamp 2>/dev/null)" = "$stamp" ]; then
        return
    fi
    say "creating .venv with $("$base_python" --version) ..."
    rm -rf .venv
    "$base_python" -m venv --without-pip .venv
    # Not into the environment itself: raftd uses uv if it finds it there, and tests need to choose another one.
    # Try the pip of the system first, because installing pip takes longer than installing everything else with uv.
    set -- --only-binary :all: --target .venv/uv uv
    "$base_python" -m pip --python "$python" install -qq --disable-pip-version-check "$@" 2>/dev/null ||
        install "$python" "$@" || say "continuing without uv"
    # Without this setting, each start of Python would first import a module that finds the project: 15 ms.
    install "$python" --config-settings editable_mode=compat --editable '.[dev,render,web]' pip
    printf '%s\n' "$stamp" > .venv/stamp
}

# Some container images set this variable. The tests and clusters start hundreds of processes, and without cached bytecode
# each of them would compile the same files again.
unset PYTHONDONTWRITEBYTECODE

make_env
