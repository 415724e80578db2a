#!/bin/sh
# The hook of templates/ready.yaml. It fails while a pod that the upgrade keeps is not ready.
# Each count is followed by the HTTP address of its role's pods, in which %s stands for the ID.
set -eu
masters=$1 master_address=$2 nodes=$3 node_address=$4

# Argo CD also runs the hook before the first sync.
[ -e master.toml ] || exit 0
old_masters=$(sed -n 's/^masters = //p' master.toml | tr , ' ' | wc -w)
old_nodes=$(sed -n 's/^nodes = //p' master.toml | cut -d . -f 1)

exists='' is_unready=''
check() {
    for id in $(seq "$(($1 < $2 ? $1 : $2))"); do
        address=$(echo "$3" | sed "s/%s/$id/")
        if getent hosts "${address%:*}" >/dev/null; then exists=1; fi
        catena health "$address" >/dev/null || is_unready=1
    done
}
check "$masters" "$old_masters" "$master_address"
check "$nodes" "${old_nodes:-0}" "$node_address"

# A cluster that was scaled to 0 has no pod to lose.
if [ "$is_unready" ] && [ "$exists" ]; then
    echo "A pod is not ready, and the upgrade could stop a second one. Repair that pod, or upgrade" \
        "with manualRollout=true and delete it first." >&2
    exit 1
fi
