#!/bin/bash
# run.sh IMAGES COMMAND...: runs a command beside a new Kubernetes of three machines, and cleans up.
#
# All of it lives in namespaces for processes, mounts and networks that have no way out, and end with
# the command. The command finds the cluster in KUBECONFIG, and its files in SANDBOX.
set -euo pipefail
here=$(realpath "$(dirname "$0")")
export IMAGES=$1; shift
SANDBOX=$(mktemp -d -t clustrio-kubernetes.XXXXXX)
export SANDBOX KUBECONFIG=$SANDBOX/kubeconfig KUBECACHEDIR=$SANDBOX/cache
export HELM_CACHE_HOME=$SANDBOX/helm HELM_CONFIG_HOME=$SANDBOX/helm HELM_DATA_HOME=$SANDBOX/helm

# Our control group lies below the caller's, so the caller's limits still apply.
group() { echo "/sys/fs/cgroup/$1$(grep "[:=,]$1[:,]" /proc/self/cgroup | cut -d: -f3)/${SANDBOX##*/}"; }

clean_up() {
    trap '' INT TERM HUP
    echo "cleaning up" || true
    { jobs -p | xargs --no-run-if-empty kill -KILL; wait; } 2>/dev/null || true
    while read -r top; do
        for _ in $(seq 300); do
            [ -d "$top" ] || break
            find "$top" -depth -type d -delete 2>/dev/null || sleep 0.2
        done
        [ ! -d "$top" ] || echo "cannot remove the control group $top" >&2
    done <"$SANDBOX/groups"
    rm -rf "$SANDBOX"
}

for controller in cpu cpuacct cpuset memory pids devices freezer blkio systemd; do
    group "$controller"
done >"$SANDBOX/groups"
trap clean_up EXIT
trap 'exit 130' INT TERM HUP
xargs mkdir -p <"$SANDBOX/groups"
for file in cpus mems; do cat "$(group cpuset)/../cpuset.$file" >"$(group cpuset)/cpuset.$file"; done
echo 1 >"$(group cpuset)/cgroup.clone_children"
echo 6G >"$(group memory)/memory.limit_in_bytes"
# Times are measured, so other work on this machine is to wait.
echo 32768 >"$(group cpu)/cpu.shares"

unshare --fork --kill-child --pid --mount-proc --net bash "$here/control.sh" "$@" &
wait $!
