# For the scripts in tools/tests/long.d that run an application through the cell ports of two gateways, and kill them.
#
# Logs that explain a failure belong in $work/*.log.

find_zk
work=$ZKCELLS_RUN/${0##*/}
mkdir -p "$work"
# The application's session timeout, in seconds.
session_timeout=20

free_port() { python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'; }

fail() {
    tail -n 20 "$work"/*.log >&2 || true
    echo "${0##*/}: $1" >&2
    exit 1
}

# Waits until the command $2… succeeds. $1 says what that means.
wait_until() {
    local end=$((SECONDS + 180))
    until "${@:2}" >/dev/null 2>&1; do
        ((SECONDS < end)) || fail "waited three minutes until $1"
        sleep 0.5
    done
}

gateways=() ports=("$(free_port)" "$(free_port)")
cell_ports=127.0.0.1:${ports[0]},127.0.0.1:${ports[1]}

# Runs `zk` on the cells that the gateways serve. The application uses the cell nyc.
config=$ZKCELLS_RUN/zk_client.json
zk() { "$zk" --config "$config" "$@"; }

# Starts the gateway with the number $1.
start_gateway() {
    local log=$work/gateway-$1.log
    rm -f "$log"
    "$zk" --config "$config" gateway --port 0 --port "nyc=${ports[$1]}" --exit-with-parent >"$log" 2>&1 &
    gateways[$1]=$!
    wait_until "the gateway listens" grep -q '^listening on' "$log"
}

kill_gateway() {
    kill -KILL "${gateways[$1]}"
    wait "${gateways[$1]}" 2>/dev/null || true
}

# Prints what changes if the ephemeral node $1 is created again.
identity() { zk stat --json "$1" | grep -o '"czxid":[^,]*'; }

# Returns whether the function $1 keeps printing $2 until a lost session would have expired.
stays() {
    local end=$((SECONDS + session_timeout + 5))
    while ((SECONDS < end)); do
        [[ $("$1" 2>/dev/null) == "$2" ]] || return 1
        sleep 0.5
    done
}

# Kills each gateway in turn. The output of the function $1 must stay the same. Then runs $2…, before the restart.
kill_each_gateway() {
    local before number
    before=$("$1")
    # After the first kill, the application uses the other gateway. So the second kill surely hits it.
    for number in 0 1; do
        kill_gateway $number
        stays "$1" "$before" || fail "the application lost its $1 when a gateway was killed"
        "${@:2}"
        start_gateway $number
    done
}
