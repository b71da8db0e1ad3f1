# For the scripts of tests/long: their settings, their servers, `drill` and `use_zookeeper`.

cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit
source tests/lib/build.sh
[[ ${ZKCELLS_LONG:-0} != 0 ]] || unset ZKCELLS_LONG
export ZKCELLS_AGE=${ZKCELLS_AGE:-$RANDOM}
export RUST_BACKTRACE=0 CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-auto}

mkdir -p target
export ZKCELLS_RUN=$PWD/target/cells-run-$$
export ZK_JOURNAL=$ZKCELLS_RUN/journal
trap 'cells/down; rm -rf "$ZKCELLS_RUN"' EXIT
trap 'exit 130' INT TERM HUP
cells/up >/dev/null </dev/null

# Runs the tests whose names contain one of the arguments. Prints their output: seeds and figures.
drill() {
    local output=$ZKCELLS_RUN/output status=0 binary
    build_tests
    : >"$output"
    for binary in "$all" "$tools"; do
        [[ $("$binary" --list "$@") == *": test"* ]] || continue
        "$binary" --quiet --nocapture "$@" | tee -a "$output" || status=$?
    done
    # A name that matches no test passes, too.
    if ((status == 0)) && ! grep -q '^test result: ok\. [1-9]' "$output"; then
        printf '%s: no test is called %s\n' "$0" "$*" >&2
        status=1
    fi
    return "$status"
}

# Starts the cells anew with a version of ZooKeeper: `debian`, or one whose jars are in a package of PySpark.
use_zookeeper() {
    local -A packages=([3.4.14]=3.1.3 [3.6.3]=3.5.10 [3.9.5]=4.3.0)
    local jars=$PWD/target/zookeeper-$1 package url
    unset ZKCELLS_CLASS_PATH
    if [[ $1 != debian ]]; then
        package=${packages[$1]:?is no version of this drill}
        export ZKCELLS_CLASS_PATH="$jars/*"
    fi
    if [[ $1 != debian && ! -d $jars ]]; then
        rm -rf "$jars.new"
        mkdir -p "$jars.new"
        url=$(curl -sSf https://pypi.org/simple/pyspark/ | grep -o "https://[^\"#]*/pyspark-$package.tar.gz")
        curl -sSf "$url" | tar xz -C "$jars.new" --strip-components=3 --wildcards \
            '*/jars/zookeeper*' '*/jars/netty*' '*/jars/slf4j*' '*/jars/*log4j*' '*/jars/snappy-java*' \
            '*/jars/metrics-core*' '*/jars/commons-cli*' '*/jars/audience*'
        mv "$jars.new" "$jars"
    fi
    cells/down
    eval "$(cells/up </dev/null)"
    printf '\nZooKeeper %s\n' "$1"
}
