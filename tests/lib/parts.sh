# For tests/run and tests/long.d/real-time: runs parts concurrently, each with a log in target/test-logs.

source tests/lib/build.sh
logs=target/test-logs

# Builds the tests, and deletes the logs of the last run.
prepare_tests() {
    build_tests
    # Cargo does not look for tests there.
    if compgen -G 'tests/*.rs' || compgen -G 'tools/tests/*.rs'; then
        echo "$0: put new tests into tests/all or tools/tests/all" >&2
        exit 1
    fi
    rm -rf $logs && mkdir $logs
}

# Runs the command $2… with its output in the log $1, and prints one line about it.
part() {
    local name=$1 start=$SECONDS result=ok counts=''
    shift
    timeout --foreground --verbose $((1 + 4 * ${ZKCELLS_LONG:-0}))h "$@" >"$logs/$name" 2>&1 </dev/null &
    trap 'kill $!; exit 143' TERM
    wait $! && touch "$ZKCELLS_RUN/$name.passed" || result=FAILED
    ! grep -q '^test result: ' "$logs/$name" || counts=$(count_tests "$logs/$name")
    printf '%-44s %-6s %4d s  %s\n' "$name" $result $((SECONDS - start)) "$counts"
}

declare -A modules=()

# Prints the integration tests that the options $1… select. Each name starts with its binary: `all::` or `tools::`.
list_tests() {
    local binary
    for binary in all tools; do
        "${!binary}" --list "$@" | sed -n "s/\(.*\): test$/$binary::\1/p"
    done
}

# Runs the tests $2… of `list_tests`, $1 modules at a time. Each module has its own process: the sessions of a process
# share one thread, on which a busy test would delay all others.
run_modules() {
    local jobs=$1 name module names binary
    shift
    for name; do
        # The binary, the folder, the module and its submodule, if any.
        [[ ${name/::real_time::/::} =~ ^([^:]+(::[^:]+){1,3}):: ]]
        modules[${BASH_REMATCH[1]}]+=" ${name#*::}"
    done
    for module in $(printf '%s\n' "${!modules[@]}" | sort); do
        while (($(jobs -pr | wc -l) >= jobs)); do wait -n || true; done
        read -ra names <<<"${modules[$module]}"
        binary=${module%%::*}
        part "$module" "${!binary}" --test-threads 1 --exact "${names[@]}" &
    done
    wait
}

# Prints the logs of the modules and of the parts $1… that have not passed, and then the totals. Fails if there are any.
report() {
    local name
    for name in "$@" "${!modules[@]}"; do
        [[ ! -e $ZKCELLS_RUN/$name.passed ]] || continue
        printf '\n== %s failed; see %s\n' "$name" "$logs/$name"
        sed -E '/ \.\.\. ok$|^ +(Checking|Compiling) /d' "$logs/$name" | tail -n 200
    done >&2
    report_totals "$@" "${!modules[@]}"
}

# Prints one line with the totals of the parts $1…, which names those that have not passed. Fails if there are any.
report_totals() {
    local name failed=() result=ok
    for name; do
        [[ -e $ZKCELLS_RUN/$name.passed ]] || failed+=("$name")
    done
    ((${#failed[@]} == 0)) || result="FAILED (${failed[*]})"
    printf '\n%s: tests: %s; parts: %d passed, %d failed; %d s\n' \
        "$result" "$(count_tests "${@/#/$logs/}")" $(($# - ${#failed[@]})) ${#failed[@]} $SECONDS
    [[ $result == ok ]]
}

# Prints how many tests have passed and failed in the logs $1…. Only the last failed result of a log counts: a test that
# fails in a process of its own quotes the result of that process.
count_tests() {
    awk '/^test result: ok/ { passed += $4 }
        /^test result: FAILED/ { others[FILENAME] = $4; failures[FILENAME] = $6 }
        END {
            for (file in failures) { passed += others[file]; failed += failures[file] }
            printf "%d passed, %d failed", passed, failed
        }' "$@"
}
