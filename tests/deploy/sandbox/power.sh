# power.sh on|off nodeN: the machine has the address 10.77.0.1N, and its pods 10.78.N.*
set -euo pipefail
name=$2 number=${2#node}

if [ "$1" = off ]; then
    # The cable goes first, so that nobody says goodbye.
    ip link delete "$name"
    kill -KILL "$(cat "$SANDBOX/$name.pid")"
    ip netns delete "$name"
    exit
fi

ip netns add "$name"
ip link add "$name" type veth peer name eth0 netns "$name"
ip link set "$name" master switch up
ip route replace "10.78.$number.0/24" via "10.77.0.1$number"
ip -n "$name" address add "10.77.0.1$number/24" dev eth0
ip -n "$name" link set eth0 up
ip -n "$name" link set lo up
ip -n "$name" route add default via 10.77.0.1
(
    while read -r top; do
        mkdir -p "$top/$name"
        echo 0 >"$top/$name/cgroup.procs"
    done <"$SANDBOX/groups"
    echo 4096 >"$(grep '/cpu/' "$SANDBOX/groups")/$name/cpu.shares"
    echo $BASHPID >"$SANDBOX/$name.pid"
    # `ip netns exec` would hide the control groups.
    exec setsid nsenter --net="/run/netns/$name" \
        unshare --fork --kill-child --pid --mount-proc --uts --ipc --cgroup \
        bash "$(dirname "$0")/machine.sh" "$number"
) </dev/null >>"$SANDBOX/$name.log" 2>&1 &
