#!/bin/sh
# Starts a container runtime on the test host. Run it through `host.sh run`.
#
#     sh daemons.sh docker        Docker with Compose, the base image and the package index
#     sh daemons.sh kubernetes    a cluster of one machine. Start Docker first, which builds images
#     sh daemons.sh load IMAGE    copy an image from Docker to the kubelet, in place of a registry
set -eu
cd "$LAB"

start() {
    setsid "$@" > "$LAB/$(basename "$1").log" 2>&1 < /dev/null &
}

wait_for() {
    for _ in $(seq 300); do "$@" > /dev/null 2>&1 && return; sleep 1; done
    "$@"
}

start_docker() {
    mkdir -p bin home/.docker/cli-plugins
    for name in iptables iptables-save iptables-restore ip6tables; do
        ln -sf "$CACHE/tools/usr/sbin/xtables-legacy-multi" "bin/$name"
    done
    ln -sf "$CACHE/conda/bin/docker-compose" home/.docker/cli-plugins
    start dockerd --data-root "$LAB/docker" --exec-opt native.cgroupdriver=cgroupfs \
        --dns 10.88.0.1 --userland-proxy=false --oom-score-adjust 0
    start "$CACHE/base/opt/python/bin/python" -m http.server --bind 10.88.0.1 --directory "$CACHE/index"
    wait_for docker info
    docker import --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin' \
        "$CACHE/base.tar" python:3.14-slim
}

write_kubernetes_files() {
    token=$(openssl rand -hex 16)
    openssl genrsa -out key 2> /dev/null
    echo "$token,test,test,system:masters" > tokens
    cat > config <<END
apiVersion: v1
kind: Config
current-context: test
users: [{name: test, user: {token: "$token"}}]
clusters:
  - name: test
    cluster: {server: "https://10.88.0.1:6443", certificate-authority: $PWD/apiserver.crt}
contexts: [{name: test, context: {cluster: test, user: test}}]
END
    cat > cni/10.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0",
 "isGateway": true, "hairpinMode": true,
 "ipam": {"type": "host-local", "subnet": "10.88.0.0/16", "routes": [{"dst": "10.96.0.0/24"}]}}]}
END
    cat > containerd.toml <<END
version = 2
root = "$PWD/containerd"
state = "/run/kubernetes-containerd"
[grpc]
address = "/run/kubernetes-containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:local"
disable_apparmor = true
disable_hugetlb_controller = true
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "$CACHE/tools/usr/lib/cni"
conf_dir = "$PWD/cni"
END
    cat > kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: 10.88.0.1
containerRuntimeEndpoint: unix:///run/kubernetes-containerd.sock
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
oomScoreAdj: 0
featureGates: {KubeletInUserNamespace: true}
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [10.88.0.1]
clusterDomain: cluster.local
makeIPTablesUtilChains: false
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 0%}
localStorageCapacityIsolation: false
END
    cat > Corefile <<END
. {
    bind 10.88.0.1
    kubernetes cluster.local {
        kubeconfig $PWD/config test
    }
    template ANY ANY lab {
        rcode NXDOMAIN
    }
}
END
}

start_kubernetes() {
    mkdir -p kubernetes/cni
    cd kubernetes
    write_kubernetes_files
    # The kubelet requires these machine-wide settings. It sees private files instead.
    for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
        file=$(basename "${setting%=*}")
        echo "${setting#*=}" > "$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
    iptables --append FORWARD --in-interface cni0 --out-interface cni0 --jump ACCEPT
    ip route add 10.96.0.0/24 dev cni0
    start containerd --config containerd.toml
    start etcd --data-dir etcd --unsafe-no-fsync
    start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=10.88.0.1 \
        --advertise-address=10.88.0.1 --cert-dir=. --token-auth-file=tokens \
        --authorization-mode=RBAC --service-account-key-file=key \
        --service-account-signing-key-file=key --service-account-issuer=test \
        --service-cluster-ip-range=10.96.0.0/24 --kubelet-preferred-address-types=InternalIP
    wait_for kubectl get --raw /readyz
    start kube-controller-manager --kubeconfig=config --secure-port=0 --leader-elect=false \
        --service-account-private-key-file=key
    start kube-scheduler --kubeconfig=config --secure-port=0 --leader-elect=false
    start kube-proxy --kubeconfig=config --conntrack-max-per-core=0 --oom-score-adj=0 \
        --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0
    start coredns -conf Corefile
    tar -C "$CACHE/base" -c usr/bin/sleep lib lib64 usr/lib64 "usr/lib/$(arch)-linux-gnu" |
        docker import --change 'ENTRYPOINT ["/usr/bin/sleep", "infinity"]' - pause:local
    load pause:local
    start kubelet --config kubelet.yaml --kubeconfig config --root-dir "$PWD/kubelet" \
        --cert-dir "$PWD/pki" --node-ip 10.88.0.1
    wait_for kubectl wait --for condition=Ready node/lab
    wait_for kubectl get serviceaccount default
}

load() {
    docker save "$1" |
        ctr --address /run/kubernetes-containerd.sock --namespace k8s.io images import -
}

case $1 in
    docker | kubernetes) "start_$1" ;;
    load) load "$2" ;;
    *) echo "usage: daemons.sh docker | kubernetes | load IMAGE" >&2; exit 2 ;;
esac
