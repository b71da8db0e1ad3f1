#!/usr/bin/env bash
# Expected: `cargo zigbuild` gives bindgen usable header directories, wherever Zig is installed.
# Happens:  if Zig is below the current directory, as in a project's own virtual environment, Zig prints its header
#           directories as relative paths, and cargo-zigbuild passes them on. The build script of a dependency runs in
#           another directory, so bindgen finds no stdint.h. From a subdirectory of the project, the same build works.
# Versions: cargo-zigbuild 0.24.1 and ziglang 0.17.1 from PyPI; rust 1.94.0 from conda-forge.
# Source:   a build of libgssapi-sys 0.3.4 for glibc 2.17.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create --quiet --yes --prefix "$work/rust" --override-channels --channel conda-forge rust=1.94.0 </dev/null
python3 -m venv project/.venv
project/.venv/bin/pip --quiet --disable-pip-version-check install ziglang==0.17.1 cargo-zigbuild==0.24.1
export PATH=$work/rust/bin:$work/project/.venv/bin:$PATH CARGO_TERM_COLOR=never
cargo-zigbuild --version

mkdir -p project/src project/sys/src
touch project/src/lib.rs project/sys/src/lib.rs
printf '%s\n' '[package]' 'name = "app"' 'edition = "2024"' '[dependencies]' 'sys.path = "sys"' >project/Cargo.toml
printf '%s\n' '[package]' 'name = "sys"' 'edition = "2024"' >project/sys/Cargo.toml
# It looks for the header where bindgen would.
cat >project/sys/build.rs <<'END'
fn main() {
    let mut variables = std::env::vars().filter(|(name, _)| name.starts_with("BINDGEN_EXTRA_CLANG_ARGS"));
    let (_, arguments) = variables.next().expect("cargo-zigbuild sets it");
    let directories = arguments.split(' ').map(|it| it.trim_matches('\'').trim_start_matches("-isystem"));
    let is_found = directories.map(std::path::Path::new).any(|it| it.join("stdint.h").exists());
    println!("cargo:warning=stdint.h is {}", if is_found { "found" } else { "missing" });
}
END

# Prints what the build script sees if the build is started in the directory $1.
header_from() (
    rm -rf project/target
    cd "$1"
    cargo zigbuild --target x86_64-unknown-linux-gnu.2.17 2>&1 | grep -o 'stdint.h is .*'
)
above=$(header_from project)
beside=$(header_from project/src)
echo "started above Zig:  $above"
echo "started beside Zig: $beside"
[[ $above == *missing && $beside == *found ]]
