#!/usr/bin/env bash
# Expected: after `cargo test --no-run`, `cargo test --doc` compiles no crate, whatever the profile says about LTO.
# Happens:  with `lto = "off"`, it compiles a library again if its build script shares a dependency with a workspace
#           member that has only a binary. The two commands give that dependency different LTO settings, and the new
#           hash spreads to all that depends on it. With the default, `lto = false`, nothing is compiled.
# Versions: rust 1.94.0 from conda-forge.
# Source:   a workspace whose binary uses shlex, as does cc, so that ring, rustls and all above them were built twice.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create --quiet --yes --prefix "$work/rust" --override-channels --channel conda-forge rust=1.94.0 </dev/null
export PATH=$work/rust/bin:$PATH CARGO_TERM_COLOR=never
cargo --version

# Creates the member $1 with the source file $2, and with the lines $3… in its manifest.
member() {
    mkdir -p "project/$1/src"
    printf '%s\n' '[package]' "name = \"$1\"" 'edition = "2024"' "${@:3}" >"project/$1/Cargo.toml"
    echo 'pub fn main() {}' >"project/$1/src/$2"
}
member shared lib.rs '[lib]' 'test = false' 'doctest = false'
member library lib.rs '[build-dependencies]' 'shared.path = "../shared"'
member program main.rs '[dependencies]' 'shared.path = "../shared"' 'library.path = "../library"'
cd project
echo 'fn main() {}' >library/build.rs

# Prints how many crates `cargo test --doc` compiles after the other tests were built, with `lto = $1`.
rebuilt() {
    printf '%s\n' '[workspace]' 'resolver = "3"' 'members = ["library", "program"]' \
        'default-members = ["library", "program"]' '[profile.dev]' 'debug = false' "lto = $1" >Cargo.toml
    rm -rf target
    cargo test --quiet --no-run
    cargo test --doc >output 2>&1
    grep -c Compiling output || true
}
with_default=$(rebuilt false)
with_off=$(rebuilt '"off"')
echo "lto = false: $with_default crates compiled again"
echo "lto = \"off\": $with_off crates compiled again"
((with_default == 0 && with_off > 0))
