#!/bin/sh
# Installs zk into ~/.local/bin, after checking the download against the checksum in this script.
#
#   sh install.sh [--kerberos] [DIRECTORY]
#
# With --kerberos, it installs the variant that supports Kerberos. That needs Linux on x86-64, with MIT's GSSAPI library.
# It takes the archive from the directory of this script if it is there, and otherwise from ZKCELLS_URL.
set -eu

version=@VERSION@
url=${ZKCELLS_URL:-@URL@}
checksums='
@CHECKSUMS@
'

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

# A function, so that a download of this script that is cut short does nothing.
main() {
    variant=
    if [ "${1:-}" = --kerberos ]; then
        variant=-kerberos
        shift
    fi
    case $#:${1:-} in
    0: | 1:[!-]*) ;;
    *) fail "usage: sh install.sh [--kerberos] [DIRECTORY]; the default is ~/.local/bin" ;;
    esac
    case $(uname -s) in
    Linux) system=linux ;;
    Darwin) system=macos ;;
    *) system=$(uname -s) ;;
    esac
    case $(uname -m) in
    x86_64 | amd64) processor=x86_64 ;;
    aarch64 | arm64) processor=arm64 ;;
    *) processor=$(uname -m) ;;
    esac
    archive=zk-$version-$system-$processor$variant.tar.gz
    expected=$(echo "$checksums" | awk -v name="$archive" '$2 == name { print $1 }')
    [ -n "$expected" ] || fail "there is no binary${variant:+ with Kerberos} for $system on $processor; build one with cargo install${variant:+ --features kerberos}"

    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    if [ -f "$(dirname "$0")/$archive" ]; then
        cp "$(dirname "$0")/$archive" "$work"
    elif [ -z "$url" ]; then
        fail "cannot find $archive; run this script in its directory, or set ZKCELLS_URL to the address of the release"
    else
        curl --fail --silent --show-error --location --output "$work/$archive" "$url/$archive" ||
            fail "cannot download $url/$archive"
    fi
    actual=$({ sha256sum "$work/$archive" 2>/dev/null || shasum -a 256 "$work/$archive"; } | cut -d' ' -f1)
    [ "$actual" = "$expected" ] || fail "the checksum of $archive is wrong, so nothing was installed; download it again"

    directory=${1:-$HOME/.local/bin}
    if [ -e "$directory/zk" ] && ! "$directory/zk" --help 2>/dev/null </dev/null | grep -q ZooKeeper; then
        fail "$directory/zk is another program; name another directory"
    fi
    if [ -z "$variant" ] && grep -qs libgssapi_krb5.so "$directory/zk"; then
        fail "$directory/zk supports Kerberos, so it was not replaced; add --kerberos, or delete it first"
    fi
    tar -xzf "$work/$archive" -C "$work" zk
    mkdir -p "$directory"
    directory=$(cd "$directory" && pwd)
    # A rename, so that a running zk keeps its file.
    cp "$work/zk" "$directory/.zk.new"
    # Started here, because the temporary directory may be mounted noexec.
    if ! "$directory/.zk.new" --version >/dev/null </dev/null; then
        rm "$directory/.zk.new"
        fail "zk does not start, so nothing was installed${variant:+; it needs glibc, and libgssapi-krb5-2 or krb5-libs}"
    fi
    mv "$directory/.zk.new" "$directory/zk"
    echo "installed zk $version in $directory"
    case :$PATH: in
    *:"$directory":*) ;;
    *) echo "add it to your PATH: export PATH=\"$directory:\$PATH\"" ;;
    esac
}

main "$@"
