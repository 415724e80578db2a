#!/bin/sh
# The hooks of templates/resize.yaml. The mode `check` resizes only a cluster that shrinks.
# Each count is followed by the name of the first pod beyond it. The number of copies is 0 if unset.
set -eu
mode=$1 masters=$2 surplus_master=$3 nodes=$4 surplus_node=$5 copies=$6

# Prints a key of the masters' ConfigMap as it is now: before an upgrade, the old one.
applied() {
    sed -n "s/^$1 = //p" master.toml | tr -d '"'
}

# The names also reveal pods that were added with `kubectl scale`.
shrinks() {
    [ -e master.toml ] || return 1
    old_masters=$(applied masters | tr , ' ' | wc -w)
    old_nodes=$(applied nodes | cut -d . -f 1)
    [ "$old_masters" -gt "$masters" ] || [ "${old_nodes:-0}" -gt "$nodes" ] ||
        getent hosts "$surplus_master" || getent hosts "$surplus_node"
}

# Only a change of the value lowers the number, and not a higher one that was set by hand.
lowers() {
    [ -e master.toml ] && [ "$copies" -gt 0 ] || return 1
    old_copies=$(applied replicas | cut -d . -f 1)
    [ "${old_copies:-3}" -gt "$copies" ]
}

if [ "$mode" = check ] && ! shrinks && ! lowers; then
    echo "no master or node is removed"
    exit
fi
# In the first step of a migration to TLS, some processes have no certificate yet.
if [ -e master.toml ]; then
    case "${CATENA_TLS:-$(applied tls)}" in
    "" | off | accept) unset CATENA_CA_FILE CATENA_CERT_FILE CATENA_KEY_FILE ;;
    esac
fi
if lowers; then
    held=$(catena chain replicas --timeout=30s)
    [ "$held" -lt "$copies" ] || catena chain replicas "$copies" --yes --timeout=30s
fi
set -- --yes --timeout=30s --masters="$masters" --nodes="$nodes"
[ "$mode" != forget ] || set -- "$@" --forget
catena resize "$@"

# New nodes must register first, which takes as long as their pods do to start.
attempts=0
while [ "$mode" = forget ] && [ "$copies" -gt 0 ]; do
    held=$(catena chain replicas --timeout=30s) &&
        { [ "$held" -ge "$copies" ] || catena chain replicas "$copies" --no-wait --timeout=30s; } && break
    [ $((attempts += 1)) -lt 120 ]
    sleep 5
done
