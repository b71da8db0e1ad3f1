# Functions that `up`, `down` and `keep` share. Sourced, not run. Files in the state directory:
#
#   <run>/lock                  locked while a process changes other files
#   <run>/zk_client.json        the configuration for clients
#   <run>/age                   the seed of the age with which the cells first started, or `new`
#   <run>/peers                 optional; proxies between servers, one per line: cell, number of the
#                               connecting and of the other server, quorum port, election port
#   <run>/properties            optional; more Java properties for all servers
#   <run>/settings              optional; more lines for every zoo.cfg
#   <run>/<cell>/ports          one line per server: client, quorum and election port
#   <run>/<cell>/<n>/           pid, zoo.cfg, server.log and data of server n

cells_dir=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd -P)

say() { printf 'cells: %s\n' "$*" >&2; }
die() { say "$*"; exit 1; }

# Installs Debian packages. The output of apt goes to standard error.
install_packages() {
    local as_root=()
    (($# > 0)) || return 0
    command -v apt-get >/dev/null ||
        die "needs the Debian packages $*, and there is no apt-get here"
    if ((EUID != 0)); then
        sudo -n true 2>/dev/null || die "run this first: sudo apt-get install $*"
        as_root=(sudo -n)
    fi
    say "installing $*"
    # An old package list is often sufficient, so only the installation must succeed.
    "${as_root[@]}" apt-get update -qq >&2 9>&- </dev/null || say "apt-get update failed; continuing"
    "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends \
        -o DPkg::Lock::Timeout=120 "$@" >&2 9>&- </dev/null || die "cannot install $*"
}

# Installs the Debian packages among the arguments that are not installed yet.
install_missing() {
    local package missing=()
    for package; do
        [[ $(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null) == installed ]] || missing+=("$package")
    done
    install_packages "${missing[@]}"
}

# Prints the path of a Java binary, from PATH or from the directories of Debian.
find_program() {
    local candidate
    command -v "$1" && return
    for candidate in /usr/lib/jvm/*/bin/"$1"; do
        [[ ! -x $candidate ]] || { printf '%s\n' "$candidate"; return; }
    done
    return 1
}

# Sets `run` and takes the lock, so that one process at a time changes the cells.
enter_run() {
    run=${ZKCELLS_RUN:-$cells_dir/run}
    mkdir -p "$run" || die "cannot create $run; set ZKCELLS_RUN to a directory of yours"
    run=$(cd "$run" && pwd -P)
    exec 9>"$run/lock"
    flock -w 120 9 || die "another cells/up or cells/down holds $run/lock for too long"
}

# Returns whether the server of directory $1 runs, and sets `pid`. An old pid may belong to another
# process by now, so the process must write to the log of this directory. Its arguments cannot tell:
# they are empty during an exec.
is_alive() {
    pid=
    [[ -r $1/pid ]] || return 1
    read -r pid <"$1/pid" || [[ -n $pid ]] || return 1
    [[ $pid =~ ^[0-9]+$ && /proc/$pid/fd/1 -ef $1/server.log ]]
}

# Stops the servers of the given directories: with SIGTERM, and after 3 s with SIGKILL.
stop_servers() {
    local dir tries alive
    for dir in "$@"; do
        if is_alive "$dir"; then
            # A suspended server would not react to the first signal.
            kill -TERM "$pid" 2>/dev/null && kill -CONT "$pid" 2>/dev/null || true
        fi
    done
    for ((tries = 0; tries < 160; tries++)); do
        alive=()
        for dir in "$@"; do
            if is_alive "$dir"; then
                alive+=("$dir")
                if ((tries == 60)); then kill -KILL "$pid" 2>/dev/null || true; fi
            else
                rm -f "$dir/pid"
            fi
        done
        ((${#alive[@]} > 0)) || return 0
        sleep 0.05
    done
    die "these servers do not exit: ${alive[*]}"
}

# Stops servers of the state directory without a pid file: the script that started them was killed.
stop_strays() {
    local proc words word
    for proc in /proc/[0-9]*; do
        mapfile -d '' -t words 2>/dev/null <"$proc/cmdline" || continue
        for word in "${words[@]}"; do
            if [[ $word == "$run"/*/zoo.cfg ]]; then
                kill -KILL "${proc##*/}" 2>/dev/null || true
                break
            fi
        done
    done
}
