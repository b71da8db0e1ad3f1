#!/usr/bin/env bash
# Expected: `cargo package --workspace` verifies each crate against the packages of its siblings that it has just made.
# Happens:  from the second run on, it uses the siblings of the first run, as long as their version is the same. So a
#           workspace that compiles fails to verify, and one that does not compile passes. Cargo keeps the sources of
#           its temporary registry in CARGO_HOME, so `cargo clean` does not help; another --target-dir does.
# Versions: rust 1.94.0 from conda-forge; also seen with 1.95.0.
# Source:   a release check that failed on a function which a sibling had gained since the previous check.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create --quiet --yes --prefix "$work/rust" --override-channels --channel conda-forge rust=1.94.0 </dev/null
# The registry's settings are kept, and its caches are not.
mkdir home
cp "${CARGO_HOME:-$HOME/.cargo}"/config.toml home 2>/dev/null || true
export PATH=$work/rust/bin:$PATH CARGO_HOME=$work/home CARGO_TERM_COLOR=never
cargo --version

mkdir -p project/{lower,upper}/src
cd project
printf '%s\n' '[workspace]' 'resolver = "3"' 'members = ["lower", "upper"]' >Cargo.toml
for name in lower upper; do
    printf '%s\n' '[package]' "name = \"sibling-$name\"" 'version = "0.1.0"' 'edition = "2024"' >$name/Cargo.toml
done
printf '%s\n' '[dependencies]' 'sibling-lower = { version = "0.1.0", path = "../lower" }' >>upper/Cargo.toml

# Makes `lower` define the function $1, and `upper` use the function $2.
write() {
    echo "pub fn $1() {}" >lower/src/lib.rs
    echo "pub use sibling_lower::$2;" >upper/src/lib.rs
}
outcome() { "$@" >"$work/output" 2>&1 && echo passes || echo fails; }
results=()
# Prints the label $1 with the outcomes of a check, and of packaging with the options $2….
report() {
    local check package
    check=$(outcome cargo check) package=$(outcome cargo package --workspace "${@:2}")
    echo "$1: check $check, package $package"
    grep -m1 '^error' "$work/output" || true
    results+=("$check/$package")
}

write old old
report "first run"
write new old
report "renamed in lower only"
write new new
report "renamed in both"
cargo clean --quiet
report "after cargo clean"
report "with another target directory" --target-dir "$work/other"
[[ ${results[*]} == "passes/passes fails/passes passes/fails passes/fails passes/passes" ]]
