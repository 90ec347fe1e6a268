#!/bin/sh
# Downloads everything that the test host needs into the directory $1, because the host has no route
# to a registry or package index. Installs nothing on this machine, and skips the finished steps.
# Needs root, Debian 12 with current package lists, and micromamba.
#
#     tools/      Docker, containerd, runc, iptables and the CNI plugins, from Debian
#     conda/      Kubernetes, etcd, CoreDNS, Compose and redis-cli, from conda-forge
#     base.tar    a substitute for python:3.14-slim: a minimal Debian with conda-forge's Python
#     index/      the Debian packages and wheels that the Dockerfile installs
set -eu
project=$(cd "$(dirname "$0")/../../.." && pwd)
mkdir -p "$1"
cd "$1"
cache=$PWD

tools() {
    mkdir -p downloads
    (cd downloads && apt-get download -qq docker.io containerd runc tini iptables libip4tc2 \
        libip6tc2 libxtables12 libnftnl11 libmnl0 libnetfilter-conntrack3 libnfnetlink0 \
        containernetworking-plugins)
    for package in downloads/*.deb; do dpkg -x "$package" tools; done
    # Later versions of Compose build with Buildx, and reject conda-forge's, which has no version.
    micromamba create -q -y -p "$cache/conda" -c conda-forge kubernetes-server kubernetes-node \
        kubernetes-client etcd coredns redis-server 'docker-compose>=2.20,<2.37'
}

base_image() {
    rm -rf base
    (cd downloads && apt-get download -qq debootstrap)
    dpkg -x downloads/debootstrap_*.deb tools
    DEBOOTSTRAP_DIR=$cache/tools/usr/share/debootstrap unshare --mount \
        tools/usr/sbin/debootstrap --variant=minbase bookworm base > debootstrap.log
    # A conda environment contains its own path, so create it at the path that it has in the image.
    micromamba create -q -y -p "$cache/base/opt/python" --relocate-prefix /opt/python \
        -c conda-forge python=3.14 pip
    ln -s /opt/python/bin/python base/usr/local/bin/python
}

package_index() {
    mkdir -p index/debian index/wheels
    rm -f base/var/cache/apt/archives/*.deb
    chroot base apt-get update -qq
    chroot base apt-get install -qq --download-only --no-install-recommends gcc libc6-dev
    mv base/var/cache/apt/archives/*.deb index/debian
    (cd index/debian && dpkg-scanpackages . > Packages)
    base/opt/python/bin/python - "$project/pyproject.toml" > requirements.txt <<'END'
import sys, tomllib
file = tomllib.load(open(sys.argv[1], "rb"))
project, build = file["project"], file["build-system"]["requires"]
extras = project["optional-dependencies"]
print(*project["dependencies"], *extras["metrics"], *extras["web"], "mypy", *build, sep="\n")
END
    base/opt/python/bin/python -m pip download -q --dest index/wheels -r requirements.txt
    # host.sh serves the index at this address.
    echo 'deb [trusted=yes] http://10.88.0.1:8000/debian ./' > base/etc/apt/sources.list
    printf '%s\n' '[global]' 'no-index = true' 'trusted-host = 10.88.0.1' \
        'find-links = http://10.88.0.1:8000/wheels/' > base/etc/pip.conf
    rm -rf base/var/lib/apt/lists/* base/var/cache/apt/*.bin
    tar -C base -cf base.tar .
}

for step in tools base_image package_index; do
    [ -e "$step.done" ] || { echo "$step"; "$step"; touch "$step.done"; }
done
