# The tools that build for other platforms, for tools/packaging/package and tools/tests/long.d/cross. They go to
# target/cross.

cross_dir=${CARGO_TARGET_DIR:-$PWD/target}/cross
cross_rust=1.94.0

install_python_tools() {
    [[ ! -e $cross_dir/python/installed ]] || return 0
    python3 -c 'import ensurepip' 2>/dev/null || install_packages python3-venv
    python3 -m venv "$cross_dir/python"
    "$cross_dir/python/bin/pip" --quiet --disable-pip-version-check install \
        ziglang==0.17.1 cargo-zigbuild==0.24.1 wheel==0.45.1 kazoo==2.11.0
    touch "$cross_dir/python/installed"
}

install_cross_rust() {
    [[ ! -e $cross_dir/rust/installed-$cross_rust ]] || return 0
    command -v micromamba >/dev/null || die "needs micromamba to install Rust (see https://mamba.readthedocs.io)"
    rm -rf "$cross_dir/rust"
    micromamba create --quiet --yes --prefix "$cross_dir/rust" --override-channels --channel conda-forge \
        "rust=$cross_rust" "rust-src=$cross_rust" </dev/null
    touch "$cross_dir/rust/installed-$cross_rust"
}

# Zig links its own start files for musl. cargo-zigbuild 0.24.1 drops Rust's, but recognizes them only by their
# directory, which Rust 1.94 names only if they exist. Without them, a link with -Zbuild-std fails to open rcrt1.o. They
# are never read, so they can be empty.
add_start_files() {
    local directory
    for directory in "$cross_dir"/rust/lib/rustlib/{x86_64,aarch64}-unknown-linux-musl/lib/self-contained; do
        mkdir -p "$directory"
        touch "$directory"/{crt1,rcrt1,crti,crtn,crtbegin,crtbeginS,crtend,crtendS}.o
    done
}

# Runs cargo with the arguments. Zig compiles the C code and links.
#
# Callers pass -Zbuild-std, because conda-forge lacks the standard library of musl and of Windows with MinGW.
cross() {
    install_python_tools
    install_cross_rust
    add_start_files
    PATH=$cross_dir/rust/bin:$cross_dir/python/bin:$PATH CARGO_TARGET_DIR=$cross_dir/target RUSTC_BOOTSTRAP=1 cargo "$@"
}
