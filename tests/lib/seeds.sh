# For the simulations of tests/long.

source tests/lib/build.sh
export RUST_BACKTRACE=0

# Runs the test $3 of the binary $1 with $2 seeds, on all cores. ZKCELLS_RUNS replaces that number.
run_seeds() {
    local cores share first=${ZKCELLS_SEED:-$((RANDOM << 20))} pids=() pid status=0
    [[ $("$1" --list "$3") == *': test'* ]] || {
        echo "$0: no test is called $3" >&2
        return 1
    }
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
