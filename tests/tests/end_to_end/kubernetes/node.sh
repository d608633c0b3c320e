#!/bin/bash
# usage: in-cgroup node.sh ADDRESSES POD_RANGE SERVICE_RANGE PROXY_MODE
#
# Starts Kubernetes on a machine of the tests, and on host-a its control plane too. /etc/kubernetes has the key
# and the certificate. It changes nothing outside the machine's namespaces and its cgroup.
set -eu
addresses=$1 pod_range=$2 service_range=$3 proxy_mode=$4
cd /etc/kubernetes
# The distribution's containerd, not that of the Docker tests.
PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin

# Restarts a program as systemd would: on a busy machine, Kubernetes components exit when a deadline passes.
start() {
    (while :; do "$@" || sleep 1; done) </dev/null >>"/var/log/$1" 2>&1 &
}

mount_file_systems() {
    mkdir -p /var/lib/opt/cni/bin
    mount --bind /var/lib/opt /opt
    cp -sf /usr/lib/cni/{loopback,bridge,host-local,portmap} /opt/cni/bin
    mount --bind /dev/null /dev/kmsg
    for directory in /proc/sys/{kernel,vm,fs} /sys/module; do mount --bind -o ro $directory $directory; done
    # The kubelet insists on these machine-wide settings, so it reads them from plain files.
    for setting in vm/{overcommit_memory=1,panic_on_oom=0} kernel/{panic=10,panic_on_oops=1} \
        kernel/keys/root_max{keys=1000000,bytes=25000000} "kernel/random/boot_id=$(cat /proc/sys/kernel/random/uuid)"; do
        echo "${setting#*=}" >"/run/${setting##*/}"
        mount --bind "/run/${setting##*/}" "/proc/sys/${setting%=*}"
    done
    mount --make-rshared /
}

write_configuration() {
    mkdir -p ~/.kube
    cat >~/.kube/config <<END
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: admin}}]
users: [{name: admin, user: {token: test}}]
clusters: [{name: test, cluster: {server: "https://192.0.2.11:6443", certificate-authority: $PWD/cert.pem}}]
END
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
protectKernelDefaults: true
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
evictionHard: {memory.available: 1Mi}
imageGCHighThresholdPercent: 100
localStorageCapacityIsolation: false
volumePluginDir: /var/lib/volume-plugins
nodeStatusUpdateFrequency: 2s
END
    cat >containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/sleep:1"
restrict_oom_score_adj = true
disable_apparmor = true
disable_cgroup = true
containerd = { snapshotter = "native" }
cni = { bin_dir = "/opt/cni/bin", conf_dir = "/etc/cni/net.d" }
END
}

start_control_plane() {
    echo test,admin,admin >tokens
    start etcd --data-dir /run/etcd
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 192.0.2.11 \
        --service-cluster-ip-range "$service_range" --tls-cert-file cert.pem --tls-private-key-file key.pem \
        --token-auth-file tokens --service-account-issuer test --service-account-key-file cert.pem \
        --service-account-signing-key-file key.pem --disable-admission-plugins ServiceAccount \
        --enable-priority-and-fairness=false --feature-gates SizeBasedListCostEstimate=false
}

# The image of the sandboxes and the containers. The tests open the pods' sockets themselves.
import_image() (
    cd /tmp
    tar -C /bin -chf layer.tar busybox
    printf '{"architecture":"%s","os":"linux","config":{"Entrypoint":["/busybox","sleep","1d"]},
        "rootfs":{"type":"layers","diff_ids":["sha256:%.64s"]}}' \
        "$(dpkg --print-architecture)" "$(sha256sum layer.tar)" >image.json
    echo '[{"Config":"image.json","RepoTags":["localhost/sleep:1"],"Layers":["layer.tar"]}]' >manifest.json
    tar -cf image.tar manifest.json image.json layer.tar
    until ctr --namespace k8s.io images import --snapshotter native image.tar; do sleep 0.5; done
)

mount_file_systems
write_configuration
# Less garbage collection, for less CPU time.
export GOGC=400
[ "$(hostname)" != host-a ] || start_control_plane
start containerd --config containerd.toml
import_image
until curl -sf --max-time 10 --cacert cert.pem --oauth2-bearer test https://192.0.2.11:6443/readyz; do sleep 0.5; done
client=(--kubeconfig ~/.kube/config)
[ "$(hostname)" != host-a ] || start kube-controller-manager "${client[@]}" --controllers endpointslice-controller \
    --leader-elect=false --secure-port 0
start kubelet "${client[@]}" --config kubelet.yaml --node-ip "$addresses"
start kube-proxy "${client[@]}" --proxy-mode "$proxy_mode" --cluster-cidr "$pod_range" --conntrack-max-per-core 0 \
    --oom-score-adj 0
