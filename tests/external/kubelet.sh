# Runs containerd, a kubelet and a DNS server in the home directory of a virtual host. Started by kubelet.py:
#     bash kubelet.sh IMAGES ADDRESS
# IMAGES is a directory of image archives, and ADDRESS is the host's address on the pod network. Requires new mount and
# cgroup namespaces. No machine-wide setting is changed, and all processes exit with the host.
set -eu
images=$1 address=$2
mkdir cni lib log sysctl

cat >containerd.toml <<END
version = 2
[plugins."io.containerd.internal.v1.opt"]
  path = "$PWD/opt"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/pause:1"
  restrict_oom_score_adj = true # root may lack CAP_SYS_RESOURCE
  disable_apparmor = true
  cni = {bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni"}
END
cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods",
 "ipam": {"type": "host-local", "ranges": [[{"subnet": "${address%.*}.0/24", "gateway": "$address"}]]}}]}
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
address: $address
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
protectKernelDefaults: true
makeIPTablesUtilChains: false
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
volumePluginDir: $PWD/plugins
clusterDNS: [$address]
clusterDomain: cluster.local
resolvConf: ""
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 100Mi}
END

mount -t tmpfs tmpfs /run
mount --bind lib /var/lib
mount --bind log /var/log
# Remount the cgroup hierarchies so that they are rooted at this script's cgroups.
umount -R /sys/fs/cgroup
mount -t sysfs sysfs /sys
mount -t tmpfs tmpfs /sys/fs/cgroup
for controllers in $(cut -d: -f2 /proc/self/cgroup); do
    mkdir "/sys/fs/cgroup/${controllers#name=}"
    mount -t cgroup -o "${controllers/name=/none,name=}" cgroup "/sys/fs/cgroup/${controllers#name=}"
done
# The kubelet requires these machine-wide sysctls. Fake them with bind mounts.
for pair in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=sysctl/$(basename "${pair%=*}")
    echo "${pair#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${pair%=*}"
done
mount --make-rshared /

# Pin the MAC address. Otherwise the bridge borrows a port's, and changes it when that pod is deleted.
ip link add pods address 02:00:00:00:00:01 type bridge
ip address add "$address/24" dev pods
ip link set pods up

containerd --config containerd.toml >log/containerd 2>&1 &
until ctr version >/dev/null; do kill -0 $! && sleep 0.5 || exit 1; done
for archive in "$images"/*.tar; do ctr --namespace k8s.io images import "$archive"; done
kubelet --kubeconfig=.kube/config --config=kubelet.yaml --node-ip="$address" >log/kubelet 2>&1 &

# dnsmasq replaces CoreDNS. It resolves the pods of headless services, and has no cache.
touch names
dnsmasq --keep-in-foreground --conf-file=/dev/null --user=root --no-resolv --no-hosts --local=/#/ --pid-file= \
    --log-facility=- --addn-hosts="$PWD/names" >log/dnsmasq 2>&1 &
dns=$!
template='{{range .items}}{{$service := index .metadata.labels "kubernetes.io/service-name"}}
{{range .endpoints}}{{if and .hostname .conditions.ready}}
{{index .addresses 0}} {{.hostname}}.{{$service}}.default.svc.cluster.local
{{end}}{{end}}{{end}}'
while true; do # the API server closes watches periodically
    kubectl get endpointslices -o name --watch | while read -r _; do
        kubectl get endpointslices -o go-template="$template" >names.new
        mv names.new names
        kill -HUP $dns
    done
done
