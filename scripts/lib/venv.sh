# Creates virtual environments without ever touching one that somebody else made. Sourced by env.sh and scripts/lab.
#
# A directory belongs to the scripts if it contains a file named `stamp`. That file is created first and never removed.
# It stays empty until the installation has succeeded, so an interrupted run is detected and starts over.

log() { printf '%s\n' "$*" >&2; }

# Print the newest supported Python, but prefer those that can run scripts/gen_protos. Each candidate is run, because it
# may be a shim for an uninstalled version.
find_python() {
    local name
    for name in ${PYTHON:-} python3.14 python3.13 python3.12 python3.11 python3.15 python3 python; do
        if "$name" -c 'import sys; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1; then
            command -v "$name"
            return
        fi
    done
}

# suggest_install PACKAGES: print the command that installs these Debian packages.
suggest_install() {
    local sudo=""
    [ "$(id -u)" = 0 ] || sudo="sudo "
    log "try:"
    if command -v apt-get >/dev/null 2>&1; then
        log "    ${sudo}apt-get install -y $1"
    elif command -v brew >/dev/null 2>&1; then
        log "    brew install python@3.13"
    else
        log "    install these packages (Debian names): $1"
    fi
}

# is_foreign PATH: succeed unless the path is missing, an empty directory, or a directory that the scripts created.
is_foreign() {
    [ -L "$1" ] || { [ -e "$1" ] && [ ! -f "$1/stamp" ] && [ -n "$(ls -A "$1")" ]; }
}

exit_if_foreign() {
    is_foreign "$1" || return 0
    log "error: refusing to use $1, which these scripts did not create"
    log "try: move it elsewhere"
    exit 1
}

# reset_directory DIR: create or empty a directory, and mark it as ours.
reset_directory() {
    exit_if_foreign "$1"
    mkdir -p "$1"
    : >"$1/stamp"
    find "$1" -mindepth 1 -maxdepth 1 ! -name stamp -exec rm -rf {} +
}

# ensure_venv DIR [COMMAND...]: unless DIR is up to date, recreate it with $base_python and run COMMAND to populate it.
ensure_venv() {
    local directory=$1 version stamp
    shift
    exit_if_foreign "$directory"
    version=$("$base_python" --version)
    stamp="$(cat pyproject.toml scripts/constraints.txt | cksum) $version $PWD"
    if [ -x "$directory/bin/python" ] && [ "$(cat "$directory/stamp")" = "$stamp" ]; then
        return
    fi
    log "creating ${directory#"$PWD"/} with $version ..."
    if [[ $base_python == "$directory"/* ]]; then # the environment is activated, and about to be deleted
        base_python=$("$base_python" -c 'import os, sys; print(os.path.realpath(sys.executable))')
    fi
    reset_directory "$directory"
    "$base_python" -m venv --without-pip "$directory"
    "$@"
    printf '%s\n' "$stamp" >"$directory/stamp"
}

# extend_venv DIR NAME COMMAND...: run COMMAND to install more packages, unless DIR already has the extension NAME.
extend_venv() {
    local directory=$1 name=$2 stamp
    shift 2
    [ ! -f "$directory/stamp-$name" ] || return 0
    log "adding the $name packages to ${directory#"$PWD"/} ..."
    stamp=$(cat "$directory/stamp")
    : >"$directory/stamp"
    "$@"
    touch "$directory/stamp-$name"
    printf '%s\n' "$stamp" >"$directory/stamp"
}
