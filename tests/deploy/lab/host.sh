#!/bin/sh
# A test host for Docker and Kubernetes. It has its own mounts, processes and control groups, and a
# network without a gateway. The machine's kernel settings are read-only in it. Needs root.
#
#     LAB=DIR CACHE=DIR sh host.sh up             start the host, in the foreground
#     LAB=DIR CACHE=DIR sh host.sh run COMMAND    run a command on it
#     LAB=DIR CACHE=DIR sh host.sh down           end all of its processes
#
# LAB is an empty directory for the host's files, and CACHE is the directory of install.sh.
set -eu

# Prints "CONTROLLERS DIRECTORY" for each hierarchy. The host's groups are children of the caller's,
# so the caller's limits also apply to the host.
caller_groups() {
    while IFS=: read -r _ controllers path; do
        hierarchy=/sys/fs/cgroup/${controllers#name=}
        [ -n "$controllers" ] || [ ! -d /sys/fs/cgroup/unified ] || hierarchy=/sys/fs/cgroup/unified
        echo "${controllers:-unified} $hierarchy${path%/}/dynamo-test-$$"
    done < /proc/self/cgroup
}

up() {
    echo $$ > "$LAB/pid"
    caller_groups > "$LAB/groups"
    while read -r controllers group; do
        for directory in "$group" "$group/init"; do
            mkdir "$directory"
            [ "$controllers" != cpuset ] || for file in cpuset.cpus cpuset.mems; do
                cat "$directory/../$file" > "$directory/$file"
            done
        done
        echo $$ > "$group/cgroup.procs"
    done < "$LAB/groups"
    exec unshare --cgroup sh "$0" isolate
}

# With control groups version 2, a group that has children cannot have processes of its own.
join_groups() {
    while read -r _ group; do echo $$ > "$group/init/cgroup.procs"; done < "$LAB/groups"
}

mount_groups() {
    if [ "$(wc -l < "$LAB/groups")" = 1 ]; then
        mount -t cgroup2 none /sys/fs/cgroup
        return
    fi
    mount -t tmpfs tmpfs /sys/fs/cgroup
    while read -r controllers _; do
        directory=/sys/fs/cgroup/${controllers#name=}
        mkdir "$directory"
        case $controllers in
            unified) mount -t cgroup2 none "$directory" ;;
            name=*) mount -t cgroup -o "none,$controllers" none "$directory" ;;
            *) mount -t cgroup -o "$controllers" none "$directory" ;;
        esac
    done < "$LAB/groups"
}

init() {
    hostname lab
    mount -t tmpfs tmpfs /run
    umount --recursive /sys
    mount -t sysfs -o ro sysfs /sys
    mount_groups
    for part in kernel vm fs; do mount -o bind,ro /proc/sys/$part /proc/sys/$part; done
    for part in etc var opt usr; do
        layer=$LAB/overlay/$part
        mkdir -p "$layer/upper" "$layer/work"
        mount -t overlay -o "lowerdir=/$part,upperdir=$layer/upper,workdir=$layer/work" none /$part
    done
    rm -f /etc/resolv.conf /etc/hosts
    echo 'nameserver 10.88.0.1' > /etc/resolv.conf
    printf '127.0.0.1 localhost\n10.88.0.1 lab\n' > /etc/hosts
    ip link set lo up
    ip link add cni0 type bridge
    ip address add 10.88.0.1/16 dev cni0
    ip link set cni0 up
    mount --make-rshared /
    touch "$LAB/ready"
    exec "$CACHE/tools/usr/bin/tini-static" -- sleep infinity
}

run() {
    join_groups
    tools=$CACHE/tools/usr
    exec nsenter --target "$(pgrep -P "$(cat "$LAB/pid")")" --mount --net --pid --uts --ipc --cgroup \
        env -i --chdir "$PWD" LAB="$LAB" CACHE="$CACHE" HOME="$LAB/home" LANG=C.UTF-8 COLUMNS=120 \
        KUBECONFIG="$LAB/kubernetes/config" DOCKER_BUILDKIT=1 \
        XTABLES_LIBDIR="$tools/lib/$(arch)-linux-gnu/xtables" \
        LD_LIBRARY_PATH="$tools/lib/$(arch)-linux-gnu" \
        PATH="$LAB/bin:$tools/bin:$tools/sbin:$CACHE/conda/bin:/usr/sbin:/usr/bin:/sbin:/bin" "$@"
}

down() {
    pkill -KILL -P "$(cat "$LAB/pid")" || true
    while read -r _ group; do
        for _ in $(seq 60); do
            find "$group" -depth -type d -exec rmdir {} + 2> /dev/null && break
            sleep 1
        done
    done < "$LAB/groups"
}

case $1 in
    isolate)
        join_groups
        exec unshare --mount --net --pid --uts --ipc --fork --kill-child --mount-proc sh "$0" init ;;
    up | init | run | down) action=$1; shift; "$action" "$@" ;;
    *) echo "usage: host.sh up | run COMMAND | down" >&2; exit 2 ;;
esac
