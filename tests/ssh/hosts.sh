#!/bin/bash
# Test hosts as users meet them. Needs root, iproute2, nftables, openssh-server, util-linux and python3.
#
#   laptop --- router (NAT; only port 22 passes) --+-- srv1, srv2        lab servers, each with its own /home
#   192.168.77.2                                   +-- login --- c1, c2  one shared /home; c1 and c2 have no route out
#                                                  10.77.2.x     10.77.3.x
#
# Each host has its own network, mounts (/tmp, /home, /run), host name and process ids, an sshd, and the users ann and bob.
# The login shell of bob is tcsh.
# The machine's interfaces, firewall and users do not change. No host has a route to anything but these hosts.
# The router serves $HOSTS_DIR/mnt/index, which is the package index in each host's /etc/pip.conf.
#
#   hosts.sh up | down
#   hosts.sh run [USER@]HOST 'COMMAND'    USER is ann by default. /mnt is $HOSTS_DIR/mnt on all hosts
#   hosts.sh delay HOST MS [MBIT]         round trip and bandwidth of the host's link; "delay HOST 0" removes them
#   hosts.sh link HOST up | down
#   hosts.sh sleep HOST | wake HOST       cuts the link and stops all processes of the host; and the reverse
#   hosts.sh move                         the laptop gets another address, inside and outside the NAT
#
# HOSTS_DIR   folder for the disks of the hosts (required). "down" keeps it.
# HOSTS_HIDE  folders that the hosts must not see, such as the checkout.
# HOSTS_SHOW  folders inside hidden folders that all hosts see again, such as installations of Python.
# HOSTS_PYTHON  a Python that the hosts find at the end of PATH. Their python3 is /usr/bin/python3.
# HOSTS_PREFIX  the start of the names of the network namespaces.
set -euo pipefail
umask 022
dir=$(realpath -m "${HOSTS_DIR:?a folder for the disks of the hosts}")
self=$(realpath "$0")
prefix=${HOSTS_PREFIX:-hosts}
hosts=(laptop srv1 srv2 login c1 c2)
declare -A address=([laptop]=192.168.77.2 [srv1]=10.77.2.11 [srv2]=10.77.2.12 [login]=10.77.2.20 [c1]=10.77.3.11 [c2]=10.77.3.12)
declare -A network=([laptop]=home [srv1]=lab [srv2]=lab [login]=lab [c1]=hpc [c2]=hpc)
declare -A gateway=([home]=192.168.77.1 [lab]=10.77.2.1)

net() { ip -n "$prefix-$1" "${@:2}"; }
inside() { ip netns exec "$prefix-$1" "${@:2}"; }
init_of() { pgrep -P "$(cat "$dir/$1/pid")"; }
processes_of() { pgrep --ns "$(init_of "$1")" --nslist pid; }

plug() {  # HOST INTERFACE NETWORK ADDRESS
    net switch link add "$1-$2" type veth peer name "$2" netns "$prefix-$1"
    net switch link set "$1-$2" master "$3" up
    net "$1" address add "$4/24" dev "$2"
    net "$1" link set "$2" up
}

files() {
    mkdir -p "$dir"/{etc,mnt}
    chmod 1777 "$dir/mnt"
    for key in host ann bob; do [ -e "$dir/etc/$key" ] || ssh-keygen -q -t ed25519 -N '' -C '' -f "$dir/etc/$key"; done
    { grep -E '^(root|sshd|nobody):' /etc/passwd
      echo 'ann:*:7001:7001::/home/ann:/bin/bash'; echo 'bob:*:7002:7002::/home/bob:/usr/bin/tcsh'; } >"$dir/etc/passwd"
    printf '%s\n' root:x:0: nogroup:x:65534: ann:x:7001: bob:x:7002: team:x:7000:ann,bob >"$dir/etc/group"
    { echo 127.0.0.1 localhost; echo 10.77.3.1 login-hpc; echo 10.77.2.1 index
      for host in "${hosts[@]:1}"; do echo "${address[$host]} $host"; done; } >"$dir/etc/hosts"
    printf '%s: files\n' passwd group hosts services >"$dir/etc/nsswitch.conf"
    printf '%s\n' 'HostKey /run/host' 'UsePAM no' 'PasswordAuthentication no' 'AllowTcpForwarding no' \
        'Subsystem sftp internal-sftp' 'SetEnv PATH=/usr/bin:/bin:/run/bin' >"$dir/etc/sshd_config"
    printf '%s\n' '[global]' 'index-url = http://index/simple' >"$dir/etc/pip.conf"
}

disk() {  # HOST
    local home=$dir/$1/home
    rm -rf "${dir:?}/$1/tmp"
    mkdir -p "$dir/$1/tmp"
    chmod 1777 "$dir/$1/tmp"
    [ "${network[$1]}" != hpc ] || { ln -sfn ../login/home "$home"; return; }
    for user in ann:7001 bob:7002; do
        local ssh=$home/${user%:*}/.ssh
        mkdir -p "$ssh"
        cp "$dir/etc/${user%:*}" "$ssh/id_ed25519"
        cp "$dir/etc/${user%:*}.pub" "$ssh/authorized_keys"
        echo "* $(cat "$dir/etc/host.pub")" >"$ssh/known_hosts"
        chmod 700 "$ssh" "$ssh/.."
        chown -R "${user#*:}:${user#*:}" "$ssh"
        chown "${user#*:}:${user#*:}" "$ssh/.."
    done
}

boot() {  # HOST; runs as process 1 of the host
    hostname "$1"
    mount -t tmpfs tmpfs /run
    mkdir /run/sshd
    cp "$dir"/etc/{host,sshd_config} /run
    # Mounts on single files would vanish when the machine replaces its own file, for example to add a user.
    mkdir -p /run/etc/slurm /run/bin
    cp "$dir"/etc/{passwd,group,hosts,nsswitch.conf,pip.conf} /run/etc
    cp "${self%/*}"/{slurm,gres}.conf /run/etc/slurm
    [ -z "${HOSTS_PYTHON:-}" ] || ln -s "$HOSTS_PYTHON" /run/bin
    mount -t overlay overlay -o lowerdir=/run/etc:/etc /etc
    mount --bind "$dir/$1/home/" /home
    mount --bind "$dir/mnt" /mnt
    for folder in ${HOSTS_SHOW:-}; do mkdir -p "/run/shown$folder"; mount --bind -o ro "$folder" "/run/shown$folder"; done
    mount --bind "$dir/$1/tmp" /tmp
    for folder in ${HOSTS_HIDE:-}; do [ ! -d "$folder" ] || mount -t tmpfs -o mode=755 tmpfs "$folder"; done
    for folder in ${HOSTS_SHOW:-}; do mkdir -p "$folder"; mount --bind "/run/shown$folder" "$folder"; done
    cd /
    env -i /usr/sbin/sshd -f /run/sshd_config -E /tmp/sshd.log
    touch /run/booted
    while :; do sleep 3600 & wait $!; done  # also collects orphans
}

up() {
    files
    for name in switch router "${hosts[@]}"; do ip netns add "$prefix-$name"; net "$name" link set lo up; done
    for bridge in home lab hpc; do net switch link add "$bridge" up type bridge forward_delay 0; done
    plug router eth0 home 192.168.77.1
    plug router eth1 lab 10.77.2.1
    net router address add 10.77.2.2/24 dev eth1
    inside router sysctl -qw net.ipv4.ip_forward=1
    for host in "${hosts[@]}"; do
        plug "$host" eth0 "${network[$host]}" "${address[$host]}"
        inside "$host" sysctl -qw net.ipv4.ip_forward=0
        [ "${network[$host]}" = hpc ] || net "$host" route add default via "${gateway[${network[$host]}]}"
        disk "$host"
        setsid nsenter --net="/run/netns/$prefix-$host" unshare --mount --uts --ipc --pid --fork --kill-child --mount-proc \
            bash "$self" boot "$host" </dev/null >"$dir/$host/log" 2>&1 &
        echo $! >"$dir/$host/pid"
    done
    plug login eth1 hpc 10.77.3.1
    firewall 10.77.2.1
    mkdir -p "$dir/router"
    setsid nsenter --net="/run/netns/$prefix-router" /usr/bin/python3 -m http.server -d "$dir/mnt/index" 80 </dev/null >"$dir/router/log" 2>&1 &
    echo $! >"$dir/router/pid"
    for host in "${hosts[@]}"; do
        for _ in $(seq 300); do [ ! -e "/proc/$(init_of "$host")/root/run/booted" ] || continue 2; sleep 0.2; done
        echo "$host did not start: $(cat "$dir/$host/log")" >&2; return 1
    done
}

down() {
    for file in "$dir"/*/pid "$dir"/*/wire; do
        [ -e "$file" ] || continue
        ! grep -qF "$dir" "/proc/$(cat "$file")/cmdline" "/proc/$(cat "$file")/environ" 2>/dev/null || kill -KILL "$(cat "$file")"
        rm "$file"
    done
    for name in switch router "${hosts[@]}"; do ip netns del "$prefix-$name" 2>/dev/null || :; done
}

run() {
    local user=ann host=${1#*@}
    [[ $1 != *@* ]] || user=${1%@*}
    local home=/home/$user
    [ "$user" != root ] || home=/tmp
    exec nsenter --target "$(init_of "$host")" --net --mount --uts --ipc --pid setpriv --reuid "$user" --regid "$user" --init-groups \
        env -i -C "$home" HOME="$home" USER="$user" LANG=C.UTF-8 PATH=/usr/bin:/bin:/usr/sbin bash -c "$2"
}

firewall() {  # OUTER ADDRESS
    inside router nft flush ruleset
    inside router nft -f - <<RULES
table ip router {
    chain forward { type filter hook forward priority 0; policy drop; ct state established accept; iifname eth0 tcp dport 22 accept; }
    chain outgoing { type nat hook postrouting priority 100; iifname eth0 snat to $1; }
}
RULES
}

link() {
    net switch link set "$1-eth0" "$2"
}

move() {
    local last
    last=$(net laptop -brief -4 address show eth0 | sed -E 's|.*\.([0-9]+)/24.*|\1|')
    net laptop address flush dev eth0
    net laptop address add "192.168.77.$((last + 1))/24" dev eth0
    net laptop route replace default via 192.168.77.1
    firewall 10.77.2.2
}

delay() {  # HOST MS [MBIT]: all packets of the host pass through a process that holds them back
    local wire=$dir/$1/wire
    net switch link set "$1-eth0" master "${network[$1]}"
    if [ -e "$wire" ]; then kill "$(cat "$wire")"; rm "$wire"; for end in a b w; do net switch link del "$1-$end"; done; fi
    [ "$2" != 0 ] || return 0
    net switch link add "$1-w" up type bridge forward_delay 0
    for end in a b; do net switch tuntap add "$1-$end" mode tap; done
    setsid nsenter --net="/run/netns/$prefix-switch" /usr/bin/python3 - "$1" "$2" "${3:-0}" >"$wire.log" 2>&1 <<'PYTHON' &
import collections, fcntl, os, select, struct, sys, time
host, one_way, bytes_per_s = sys.argv[1], float(sys.argv[2]) / 2000, float(sys.argv[3]) * 125_000
taps = [os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK) for _ in "ab"]
for tap, end in zip(taps, "ab"):
    fcntl.ioctl(tap, 0x400454CA, struct.pack("16sH", f"{host}-{end}".encode(), 0x1002))  # TUNSETIFF: a tap, no header
queues, free_at = {tap: collections.deque() for tap in taps}, dict.fromkeys(taps, 0.0)
while True:
    due = [queue[0][0] for queue in queues.values() if queue]
    for tap in select.select(taps, [], [], max(0, min(due) - time.monotonic()) if due else None)[0]:
        for _ in range(64):
            try:
                packet = os.read(tap, 65536)
            except BlockingIOError:
                break
            now = time.monotonic()
            if free_at[tap] - now < 0.2:  # like a router with a buffer of 200 ms
                free_at[tap] = max(now, free_at[tap]) + (len(packet) / bytes_per_s if bytes_per_s else 0)
                queues[tap].append((free_at[tap] + one_way, packet))
    for tap, other in (taps, taps[::-1]):
        while queues[tap] and queues[tap][0][0] <= time.monotonic():
            try:
                os.write(other, queues[tap].popleft()[1])
            except OSError:
                pass  # the link is down
PYTHON
    echo $! >"$wire"
    net switch link set "$1-a" master "$1-w" txqueuelen 10000 up
    net switch link set "$1-b" master "${network[$1]}" txqueuelen 10000 up
    net switch link set "$1-eth0" master "$1-w"
    sleep 1.5
    for host in router "${hosts[@]}"; do net "$host" neighbour flush all; done
}

case ${1:-} in
    up | down | run | delay | link | move | boot) "$@" ;;
    sleep) link "$2" down; kill -STOP $(processes_of "$2") ;;
    wake) kill -CONT $(ip netns pids "$prefix-$2"); link "$2" up ;;  # also a waiting "run", which stops with its child
    *) sed -n '2,/^set /s/^# \?//p' "$self"; exit 2 ;;
esac
