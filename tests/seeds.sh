# For the simulations in tests/long.d.

export RUST_BACKTRACE=0

# Builds the unit tests of the package $1 with the other arguments, and prints the path of their binary.
build_units() {
    cargo test -p "$1" --lib --no-run --message-format=json-render-diagnostics "${@:2}" |
        sed -n 's|.*"executable":"\([^"]*\)".*|\1|p'
}

# Runs the test $3 of the binary $1 with $2 seeds, on all cores. ZKCELLS_RUNS replaces that number.
run_seeds() {
    local cores share first=${ZKCELLS_SEED:-$((RANDOM << 20))} pids=() pid status=0
    cores=$(nproc)
    share=$(((${ZKCELLS_RUNS:-$2} + cores - 1) / cores))
    echo "seeds from $first"
    for ((core = 0; core < cores; core++)); do
        ZKCELLS_SEED=$((first + core * share)) ZKCELLS_RUNS=$share "$1" --quiet --nocapture "$3" &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do
        wait "$pid" || status=1
    done
    return $status
}
