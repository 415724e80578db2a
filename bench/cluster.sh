# What the scripts beside this one share: one local cluster at a time, of the binary $CATENA, in a folder that goes away.

work="$(mktemp -d)"
readonly work
dev="" second_dev=""

# Stops the second cluster of a goal that compares two.
stop_second() {
    [[ -z "$second_dev" ]] && return
    kill -TERM "$second_dev" 2>/dev/null && wait "$second_dev" || true
    second_dev=""
}

stop() {
    [[ -z "$dev" ]] && return
    kill -INT "$dev" 2>/dev/null && wait "$dev" || true
    dev=""
    rm -rf -- "$work/cluster" "$work/ready"
    # The disk is busy with what was removed, and the next cluster would pay for it.
    sync
}

finish() {
    stop_second
    stop
    rm -rf -- "$work"
}
trap finish EXIT

# A new cluster, with these flags of `catena dev`.
start() {
    stop
    "$CATENA" dev --dir "$work/cluster" --ready-file "$work/ready" "$@" >"$work/dev.log" 2>&1 &
    dev=$!
    until [[ -e "$work/ready" ]] && grep --quiet '^export' "$work/dev.log"; do
        kill -0 "$dev"
        sleep 0.1
    done
    unset CATENA_CA_FILE CATENA_CERT_FILE CATENA_KEY_FILE CATENA_TOKEN_FILE
    source <(grep '^export CATENA_' "$work/dev.log")
}

# The pids of its nodes.
nodes() {
    pgrep --parent "$dev" --full 'serve node'
}

# One run of `catena bench`, and a figure of the latest one.
run() {
    "$CATENA" bench --output json "$@" >"$work/run"
}

figure() {
    grep --only-matching "\"$1\":[0-9.]*" "$work/run" | cut -d: -f2
}

# "median (min–max)" of the arguments.
spread() {
    printf '%s\n' "$@" | sort -g | awk '{ all[NR] = $1 } END { printf "%s (%s–%s)", all[int((NR + 1) / 2)], all[1], all[NR] }'
}

divide() {
    awk -v one="$1" -v other="$2" 'BEGIN { printf "%.2f", one / other }'
}
