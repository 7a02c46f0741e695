# Process 1 of the sandbox: starts the network, the control plane and the machines, then the command.
set -euo pipefail
here=$(dirname "$0")
while read -r top; do
    mkdir -p "$top/control"
    echo 0 >"$top/control/cgroup.procs"
done <"$SANDBOX/groups"
echo 4096 >"$(grep '/cpu/' "$SANDBOX/groups")/control/cpu.shares"

await() {
    for _ in $(seq 300); do "$@" >/dev/null 2>&1 && return; sleep 1; done
    tail -n 20 "$SANDBOX"/*.log
    echo "gave up on: $*" >&2
    return 1
}
daemon() { (cd "$SANDBOX" && exec setsid "$@" >"$1.log" 2>&1 </dev/null &); }

mkdir -p /run/netns
mount -t tmpfs tmpfs /run/netns
ip link add switch type bridge
ip address add 10.77.0.1/24 dev switch
ip link set switch up
ip link set lo up
sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.{all,switch}.send_redirects=0

token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" >"$SANDBOX/tokens.csv"
openssl genrsa -out "$SANDBOX/accounts.key" 2048 2>/dev/null
install -m 600 /dev/stdin "$KUBECONFIG" <<END
{apiVersion: v1, kind: Config, current-context: here,
 clusters: [{name: here, cluster: {server: "https://10.77.0.1:6443", insecure-skip-tls-verify: true}}],
 users: [{name: admin, user: {token: "$token"}}],
 contexts: [{name: here, context: {cluster: here, user: admin}}]}
END
# As in many clusters, answers are cached for 30 s, and their addresses are shuffled.
cat >"$SANDBOX/Corefile" <<END
.:53 {
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG here
        ttl 30
    }
    cache 30
    loadbalance
}
END
# With TLS, nodes announce DNS names, which the client must resolve. Only the sandbox sees this mount.
printf "nameserver 10.77.0.1\nsearch cluster.local\noptions ndots:3\n" >"$SANDBOX/resolv.conf"
mount --bind "$SANDBOX/resolv.conf" /etc/resolv.conf

echo "starting Kubernetes"
daemon etcd --data-dir etcd --unsafe-no-fsync
# The first gate copies the zone of a machine to its pods; the second would need a newer etcd.
daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certificates \
    --advertise-address 10.77.0.1 --token-auth-file tokens.csv --authorization-mode RBAC \
    --service-cluster-ip-range 10.79.0.0/24 --service-account-issuer https://kubernetes.default.svc \
    --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
    --kubelet-preferred-address-types InternalIP \
    --feature-gates PodTopologyLabelsAdmission=true,SizeBasedListCostEstimate=false
await kubectl get --raw /readyz
daemon kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
    --service-account-private-key-file accounts.key --root-ca-file certificates/apiserver.crt \
    --flex-volume-plugin-dir "$SANDBOX/plugins"
daemon kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
daemon coredns -conf Corefile
# The clients run here, so this network namespace gets a kube-proxy, which needs a Node. The zeros
# keep it from changing the conntrack settings, some of which apply to the whole host.
kubectl create --validate=false -f - >/dev/null <<END
---
{apiVersion: v1, kind: Node, metadata: {name: clients}, spec: {unschedulable: true},
 status: {addresses: [{type: InternalIP, address: 10.77.0.1}]}}
END
ip route add 10.79.0.0/24 dev switch
daemon kube-proxy --kubeconfig kubeconfig --hostname-override clients --proxy-mode iptables \
    --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 \
    --conntrack-tcp-timeout-close-wait 0 --oom-score-adj 0
for number in 1 2 3; do bash "$here/power.sh" on "node$number"; done

# Volumes that every machine can reach, so pods can change zones. Each is used once.
for number in $(seq 400); do
    install -d -m 777 "$SANDBOX/volumes/$number"
    echo "---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: disk-$number}, spec: {capacity: {storage: 2Gi},
 accessModes: [ReadWriteOnce], hostPath: {path: $SANDBOX/volumes/$number}}}"
done | kubectl create --validate=false -f - >/dev/null
for number in 1 2 3; do await kubectl wait --for=condition=Ready "node/node$number"; done
await kubectl get serviceaccount default
await kubectl --server https://10.79.0.1 --request-timeout 1s get --raw /readyz
echo "Kubernetes is ready after $SECONDS s"
"$@"
