# The build that tests/run and the long tests share.

# Builds the tests. Sets `all` and `tools` to the binaries of tests/all and tools/tests/all, the array `units` to the unit
# tests of each crate, and `build` to the directory with `zk` and `examples`. ZKCELLS_PROFILE names another profile.
build_tests() {
    local built
    # A selection of packages or targets can change the features of dependencies, and cargo then builds everything again.
    built=$(cargo test --no-run --profile "${ZKCELLS_PROFILE:-test}" --message-format=json-render-diagnostics) || exit
    executables() { sed -n "s|.*\"executable\":\"\([^\"]*/$1\)\".*|\1|p" <<<"$built"; }
    # Only the names of tests have a hash. Their directories depend on the version of cargo.
    binary() { executables "$1-[0-9a-f]\{16\}"; }
    all=$(binary all) tools=$(binary tools)
    build=$(dirname "$(executables zk)")
    mapfile -t units < <(binary '[^/"]*' | grep -vxF -e "$all" -e "$tools")
}

# Sets `zk` to the absolute path of the command: ZKCELLS_BINARY, which needs no build, or what `build_tests` builds.
find_zk() {
    [[ -n ${ZKCELLS_BINARY:-} ]] || build_tests
    zk=${ZKCELLS_BINARY:-$build/zk}
    # Scripts put its directory into PATH.
    [[ $zk == /*/zk && -x $zk ]] || {
        echo "$0: $zk is not the absolute path of a program called zk" >&2
        exit 2
    }
}

# Prints the size $1, or with ZKCELLS_LONG the size $2.
sized() { if ((${ZKCELLS_LONG:-0})); then echo "$2"; else echo "$1"; fi; }
