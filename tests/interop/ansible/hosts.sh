# Debian hosts with their own systemd, sshd and address, as containers of systemd-nspawn. They share this machine's
# kernel, disk and clock. Needs root.

# The hosts need the first line. The operator's machine is made from the same files, and needs the second.
PACKAGES=systemd,dbus,openssh-server,sudo,python3,libssl3,ca-certificates,iproute2
PACKAGES+=,ansible-core,openssh-client,curl,kcat,postgresql-client
# Ansible needs this through a virtual package, which debootstrap does not resolve.
PACKAGES+=,python3-cffi-backend
# This machine's address on the hosts' network.
OWN_IP=10.0.0.1

# Installs Debian into a directory, unless it is there. The list of packages is written last, and marks it complete.
build_image() {
    [[ $(cat "$1.packages" 2>/dev/null) != "$PACKAGES" ]] || return 0
    rm -rf --one-file-system "$1"
    mkdir -p "$1"
    unshare --mount debootstrap --variant=minbase --include="$PACKAGES" bookworm "$1" >/dev/null ||
        { echo "cannot install Debian; see $1/debootstrap/debootstrap.log" >&2; return 1; }
    echo "$PACKAGES" >"$1.packages"
}

# Runs a command in new namespaces, so that its processes, mounts and network end with it. $LAB is a scratch directory.
isolate() {
    local status=0 cgroup
    LAB=$(mktemp -d)
    cgroup=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)/tidemark-${LAB##*.}
    mkdir "$cgroup"
    (echo "$BASHPID" >"$cgroup/cgroup.procs" &&
        LAB=$LAB exec unshare --cgroup --net --mount --pid --fork --kill-child --mount-proc "$@") || status=$?
    find "$cgroup" -depth -type d -delete
    rm -rf --one-file-system "$LAB"
    return "$status"
}

# Arguments: the image, and the names of all hosts.
create_network() {
    local name number=10
    IMAGE=$1
    mount -t tmpfs tmpfs /run
    mount -t sysfs sysfs /sys
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    ip link set lo up
    ip link add name switch up type bridge
    ip address add "$OWN_IP/24" dev switch
    printf '127.0.0.1 localhost\n%s kafka-1.example.com %s\n' "$OWN_IP" "$HOSTNAME" >"$LAB/hosts"
    for name in "${@:2}"; do echo "10.0.0.$((++number)) $name.example.com $name"; done >>"$LAB/hosts"
    mount --bind "$LAB/hosts" /etc/hosts
    ssh-keygen -q -t ed25519 -N '' -f "$LAB/key"
}

# Starts a host. Only the user `admin` can log in, who may use sudo.
boot() {
    local name=$1 root=$LAB/$1/root
    mkdir -p "$LAB/$name"/{root,upper,work} "/sys/fs/cgroup/$name"
    mount -t overlay overlay -o "lowerdir=$IMAGE,upperdir=$LAB/$name/upper,workdir=$LAB/$name/work" "$root"
    cp "$LAB/hosts" "$root/etc/hosts"
    echo "$name" >"$root/etc/hostname"
    : >"$root/etc/machine-id"
    echo 'PermitRootLogin no' >"$root/etc/ssh/sshd_config.d/no-root.conf"
    echo "* $(<"$root/etc/ssh/ssh_host_ed25519_key.pub")" >"$root/etc/ssh/ssh_known_hosts"
    [[ $name == operator ]] || echo 'admin ALL=(ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/admin"
    chroot "$root" useradd --create-home --shell /bin/bash admin
    install -D -m 600 "$LAB/key" "$root/home/admin/.ssh/id_ed25519"
    install -m 600 "$LAB/key.pub" "$root/home/admin/.ssh/authorized_keys"
    chroot "$root" chown -R admin: /home/admin
    ip netns add "$name"
    ip link add "$name" up master switch type veth peer name eth0 netns "$name"
    ip -n "$name" address add "$(awk -v name="$name" '$3 == name { print $1 }' "$LAB/hosts")/24" dev eth0
    ip -n "$name" link set eth0 up
    ip -n "$name" link set lo up
    (echo "$BASHPID" >"/sys/fs/cgroup/$name/cgroup.procs" &&
        exec systemd-nspawn --quiet --boot --register=no --keep-unit --console=passive --link-journal=no \
            --resolv-conf=off --machine="$name" --directory="$root" --network-namespace-path="/run/netns/$name") \
        >"$LAB/$name/log" 2>&1 </dev/null &
}

# Runs a script as `admin` on a host, and stops at its first failure.
on() {
    ssh -F none -q -i "$LAB/key" -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o BatchMode=yes \
        -o ControlMaster=auto -o ControlPath="$LAB/%h.ssh" -o ControlPersist=1h "admin@$1" \
        "exec bash -eo pipefail -c $(printf %q "$2")" </dev/null
}

# Repeats a command until it succeeds, for up to five minutes.
eventually() {
    local deadline=$((SECONDS + 300))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || { "$@"; return; }
        sleep 1
    done
}
