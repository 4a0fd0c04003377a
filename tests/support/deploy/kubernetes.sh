# Runs a Kubernetes cluster of one node in the current directory, which kubernetes.py has prepared.
# This is the first process of new PID and mount namespaces, so all pods and mounts disappear when it is killed.
set -eu

mount --make-rshared /
for directory in /run /var/lib /var/log; do mount -t tmpfs tmpfs $directory; done
# The kubelet would change these settings of the whole machine, unless it reads the values that it wants.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
	kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
	file=$(mktemp -p /run)
	echo "${setting#*=}" >"$file"
	mount --bind "$file" "/proc/sys/${setting%=*}"
done

ip link set lo up
ip link add node up type bridge
ip address add "$NODE/24" dev node
ip route add default dev node
echo 1 >/proc/sys/net/ipv4/ip_forward

mkdir cni
cat >cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [
  {"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cat >containerd.toml <<END
version = 2
root = "$PWD/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:test"
restrict_oom_score_adj = true
disable_hugetlb_controller = true
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni"}
registry = {config_path = "$PWD/registries"}
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
oomScoreAdj: 0
resolvConf: ""
clusterDNS: [$NODE]
clusterDomain: cluster.local
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi}
volumePluginDir: /var/lib/volume-plugins
END
cat >Corefile <<END
. {
  bind $NODE
  kubernetes cluster.local {
    kubeconfig $KUBECONFIG test
  }
}
END

start() { "$@" >"$1.log" 2>&1 & }
start containerd --config containerd.toml
start etcd --unsafe-no-fsync
start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address="$NODE" --authorization-mode=RBAC \
	--tls-cert-file=tls.crt --tls-private-key-file=tls.key --token-auth-file=tokens.csv \
	--service-account-issuer=https://kubernetes.default.svc --service-account-key-file=tls.crt \
	--service-account-signing-key-file=tls.key --service-cluster-ip-range="$SERVICES" \
	--kubelet-client-certificate=tls.crt --kubelet-client-key=tls.key --kubelet-preferred-address-types=InternalIP
for archive in *.tar; do ctr --namespace k8s.io images import "$archive"; done
until kubectl get --raw /readyz; do sleep 0.5; done
start kube-controller-manager --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0 --root-ca-file=tls.crt
start kube-scheduler --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0
start kubelet --kubeconfig="$KUBECONFIG" --config=kubelet.yaml --hostname-override=node --node-ip="$NODE" \
	--client-ca-file=tls.crt --authorization-mode=AlwaysAllow
start kube-proxy --kubeconfig="$KUBECONFIG" --hostname-override=node --proxy-mode=nftables \
	--conntrack-max-per-core=0 --oom-score-adj=0
start coredns
wait
