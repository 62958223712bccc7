# Kubernetes clusters without a container engine: real control planes, and kubelet.py for the machines and the cloud.
#
# These functions need root, the directory LAB, and network, mount and PID namespaces of their own. So they change no
# firewall rule, mount or service of the host, and every process ends with the first one.
#
#   the lab's network, 172.30.0.1 ---- cluster N: API server at 172.30.N.2, load balancers at 10.200.N.x
#                                 \--- its pods have the same addresses in every cluster, behind NAT

# Starts a program in the background. Its log is NAME.log.
spawn() { setsid --fork "${@:2}" >"$1.log" 2>&1 </dev/null; }

# Repeats a command for up to SECONDS until it succeeds.
within() {
    local end=$((SECONDS + $1)) output
    until output="$("${@:2}" 2>&1)"; do
        ((SECONDS < end)) || { echo "timed out after $1 s: ${*:2}"$'\n'"$output" >&2 && return 1; }
        sleep 1
    done
}

start_lab() {
    mount -t tmpfs run /run
    ip link set lo up
    ip address add 172.30.0.1/32 dev lo
    sysctl -qw net.ipv4.ip_forward=1
    printf '%s\n' '127.0.0.1 localhost' "172.30.0.1 kafka.example.com storage.example.com $HOSTNAME" \
        '10.200.1.1 east.example.com' '10.200.2.1 west.example.com' >"$LAB/hosts"
    mount --bind "$LAB/hosts" /etc/hosts
}

connect_cluster() {
    local name=$1 n=$2
    ip netns add "$name"
    ip link add "$name" type veth peer wan netns "$name"
    ip address add "172.30.$n.1/24" dev "$name"
    ip link set "$name" up
    ip route add "10.200.$n.0/24" via "172.30.$n.2"
    ip netns exec "$name" sh -ec "ip link set lo up; ip address add 172.30.$n.2/24 dev wan; ip link set wan up
        ip address add fd30::2/64 dev wan nodad; ip route add default via 172.30.$n.1; ip -6 route add default dev wan
        sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
        ip route add blackhole 10.244.0.0/16
        iptables -t nat -A POSTROUTING -o wan -j MASQUERADE"
}

# Starts the empty, dual-stack cluster NAME with the number N, and a context for it in $LAB/NAME/kubeconfig.
start_cluster() (
    local name=$1 n=$2 host=172.30.$2.2 inside=(nsenter "--net=/run/netns/$1") token
    # Pods must be able to read their volumes, whatever the caller's mask.
    umask 022
    connect_cluster "$name" "$n"
    mkdir "$LAB/$name" && cd "$LAB/$name"
    openssl req -x509 -newkey rsa:2048 -noenc -keyout api.key -out api.crt -subj /CN=api \
        -addext "subjectAltName=IP:$host,IP:10.96.0.1" 2>/dev/null
    token="$(openssl rand -hex 16)"
    echo "$token,admin,admin,system:masters" >tokens.csv
    cat >kubeconfig <<EOF
{"apiVersion": "v1", "kind": "Config", "current-context": "$name",
 "users": [{"name": "$name", "user": {"token": "$token"}}],
 "clusters": [{"name": "$name", "cluster": {"server": "https://$host:6443", "certificate-authority": "$PWD/api.crt"}}],
 "contexts": [{"name": "$name", "context": {"cluster": "$name", "user": "$name"}}]}
EOF
    spawn etcd "${inside[@]}" etcd --data-dir "$(mktemp -d /run/etcd-XXXXXX)"
    spawn api "${inside[@]}" kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$host" \
        --tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens.csv --authorization-mode RBAC \
        --service-cluster-ip-range 10.96.0.0/16,fd96::/112 --service-account-issuer https://api \
        --service-account-key-file api.key --service-account-signing-key-file api.key
    within 300 curl --fail --silent --cacert api.crt "https://$host:6443/readyz"
    local flags=(--kubeconfig kubeconfig --leader-elect=false --secure-port 0)
    spawn controllers "${inside[@]}" kube-controller-manager "${flags[@]}" --root-ca-file api.crt \
        --flex-volume-plugin-dir "$PWD/flex" --controllers '*,-node-lifecycle-controller'
    spawn scheduler "${inside[@]}" kube-scheduler "${flags[@]}"
    spawn kubelet "${inside[@]}" python3 -B "$HERE/kubelet.py" "$name" "$n"
    within 120 kubectl --kubeconfig kubeconfig get storageclass disk
    # The size of the connection table belongs to the host, so kube-proxy must leave it alone.
    spawn proxy "${inside[@]}" kube-proxy --kubeconfig kubeconfig --hostname-override vm-1a \
        --cluster-cidr 10.244.0.0/16,fd44::/64 --conntrack-max-per-core 0 --oom-score-adj 0
    # The times are those of a default installation.
    printf '%s\n' '.:53 {' "bind $host" 'kubernetes cluster.local {' "kubeconfig kubeconfig $name" 'ttl 30' '}' \
        "hosts $LAB/hosts example.com" 'cache 30' '}' >Corefile
    spawn dns "${inside[@]}" coredns
)

# Cuts a cluster off, kills all its processes and deletes its disks. Its logs stay in $LAB/NAME-lost.
destroy_cluster() {
    local network
    ip link delete "$1"
    for network in "/run/netns/$1" "/run/netns/$1"-*; do
        # Some of them end with their parents.
        ip netns pids "${network##*/}" | xargs --no-run-if-empty kill -KILL 2>/dev/null || true
        ip netns delete "${network##*/}"
    done
    rm -rf "${LAB:?}/$1/disks"
    mv "$LAB/$1" "$LAB/$1-lost"
}

# Runs a program of this machine with the network and the DNS of a pod: in_pod CLUSTER POD COMMAND...
in_pod() {
    local pod="$LAB/$1/pods/$2"
    nsenter "--net=$(<"$pod/network")" unshare --mount \
        sh -c 'mount --bind "$0/resolv.conf" /etc/resolv.conf && exec "$@"' "$pod" "${@:3}"
}
