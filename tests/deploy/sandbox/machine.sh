# Process 1 of machine $1: containerd and a kubelet, which believe that the machine is theirs.
set -eu
number=$1 home=$SANDBOX/node$1
hostname "node$number"
mkdir -p "$home"/{lib,log,cni}
cd "$home"
mount -t tmpfs tmpfs /run
mount --bind lib /var/lib
mount --bind log /var/log
mount -t sysfs sysfs /sys
mount -t tmpfs tmpfs /sys/fs/cgroup
for controller in $(cut -d/ -f5 "$SANDBOX/groups"); do
    mkdir "/sys/fs/cgroup/$controller"
    mount -t cgroup -o "${controller/systemd/none,name=systemd}" cgroup "/sys/fs/cgroup/$controller"
done
# The kubelet would change these for the whole host, and read its kernel log. It gets copies.
for setting in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops \
    kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do
    cat "/proc/sys/$setting" >"/run/${setting##*/}"
    mount --bind "/run/${setting##*/}" "/proc/sys/$setting"
done
mount --bind /dev/null /dev/kmsg
mount --make-rshared /

cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isGateway": true,
 "ipam": {"type": "host-local", "subnet": "10.78.$number.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
# Without CAP_SYS_RESOURCE, no process may lower its OOM score: hence three of these settings.
cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:test"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$home/cni"}
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
oomScoreAdj: 0
featureGates: {KubeletInUserNamespace: true}
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [10.77.0.1]
clusterDomain: cluster.local
resolvConf: ""
cgroupDriver: cgroupfs
failSwapOn: false
makeIPTablesUtilChains: false
evictionHard: {memory.available: 1Mi}
imageGCHighThresholdPercent: 100
localStorageCapacityIsolation: false
volumePluginDir: /var/lib/kubelet/volume-plugins
END
containerd --config containerd.toml --log-level warn &
until ctr version >/dev/null 2>&1; do sleep 0.2; done
[ -e imported ] || for image in "$IMAGES"/*.tar; do ctr -n k8s.io images import "$image"; done
touch imported
kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip "10.77.0.1$number" \
    --node-labels "topology.kubernetes.io/zone=zone-$number" &
wait
