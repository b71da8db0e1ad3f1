# The tools that build for other platforms, for tools/packaging/package and tools/tests/long.d/cross. Those from PyPI
# go to target/cross.

cross_dir=${CARGO_TARGET_DIR:-$PWD/target}/cross

install_python_tools() {
    [[ ! -e $cross_dir/python/installed ]] || return 0
    python3 -c 'import ensurepip' 2>/dev/null || install_packages python3-venv
    python3 -m venv "$cross_dir/python"
    "$cross_dir/python/bin/pip" --quiet --disable-pip-version-check install \
        ziglang==0.17.1 cargo-zigbuild==0.25.1 wheel==0.48.0 kazoo==2.11.0
    touch "$cross_dir/python/installed"
}

# Installs the standard library for the targets $1….
install_targets() {
    command -v rustup >/dev/null || die "needs rustup to install Rust's targets (see https://rustup.rs)"
    rustup --quiet target add "$@"
}

# Runs cargo with the arguments. With `zigbuild`, Zig compiles the C code and links.
cross() {
    install_python_tools
    PATH=$cross_dir/python/bin:$PATH CARGO_TARGET_DIR=$cross_dir/target cargo "$@"
}
