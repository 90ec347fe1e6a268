#!/bin/sh
# Runs one phase of a rotation of the ring's secret on Kubernetes. See docs/operating/containers.md.
#
#     sh dynamo/deploy/rotate.sh install|use|retire FILE [kubectl options, such as --namespace shop]
#
# The nodes cannot write their secret file. This script therefore updates cluster.secret and
# admin.key in the Secret, waits until every pod has them, and then starts the phase. FILE is your
# copy of cluster.secret, which it also updates. The Secret has all state, so the script can be run
# again. It exits with 1 if a pod lacks the files after TIMEOUT seconds.
set -eu
umask 077

fail() {
    echo "$2" >&2
    exit "$1"
}

case ${1:-} in
    install | retire) phase=$1 ;;
    use) phase="use --yes" ;;
    *) fail 2 "usage: rotate.sh install|use|retire FILE [kubectl options]" ;;
esac
[ -f "${2:-}" ] && [ -w "$2" ] || fail 2 "the second argument must be your copy of cluster.secret"
copy=$2
shift 2
timeout=${TIMEOUT:-300}
case $timeout in *[!0-9]*) fail 2 "TIMEOUT must be a whole number of seconds" ;; esac

# Runs in a pod. It reads both files from its input in base64, so that no process list shows them,
# runs `dynamo secret` on temporary copies, and prints the updated files in the same form.
in_pod='
    set -eu
    umask 077
    directory=$(mktemp -d)
    trap "rm -r $directory" EXIT
    cd "$directory"
    read -r secret key
    echo "$secret" | base64 -d > cluster.secret
    echo "$key" | base64 -d > admin.key
    status=0
    DYNAMO_KEY=admin.key dynamo secret "$@" cluster.secret > /dev/null 2> messages || status=$?
    sed -E "s/^Next: dynamo secret (install|use|retire) .*/Next: rotate.sh \1/" messages >&2
    [ "$status" = 0 ] || exit "$status"
    echo "$(base64 -w 0 cluster.secret) $(base64 -w 0 admin.key)"
'

ring_id() {
    sed -n 's/.*"id": *"\([0-9a-fA-F]*\)".*/\1/p'
}

fields='{.metadata.resourceVersion} {.data.cluster\.secret} {.data.admin\.key}'
stored=$(kubectl "$@" get secret dynamo --output jsonpath="$fields")
version=${stored%% *}
files=${stored#* }
if [ "$(echo "${files% *}" | base64 -d | ring_id)" != "$(ring_id < "$copy")" ]; then
    fail 2 "$copy is not the secret file of this ring: check the kubectl context and namespace"
fi
selector=app.kubernetes.io/name=dynamo,statefulset.kubernetes.io/pod-name
pods=$(kubectl "$@" get pods --selector "$selector" --output jsonpath='{.items[*].metadata.name}')
[ -n "$pods" ] || fail 1 "the StatefulSet has no pods"
first=${pods%% *}

echo "updating the Secret and $copy"
files=$(echo "$files" |
    kubectl "$@" exec --stdin "$first" --container dynamo -- sh -c "$in_pod" sh $phase --files-only)
secret=${files% *}
# With the version, this fails if someone else has changed the Secret meanwhile.
echo '{"metadata": {"resourceVersion": "'$version'"},
       "data": {"cluster.secret": "'$secret'", "admin.key": "'${files#* }'"}}' |
    kubectl "$@" patch secret dynamo --type merge --patch-file /dev/stdin > /dev/null
echo "$secret" | base64 -d > "$copy.new"
mv "$copy.new" "$copy"

# A change to a pod makes its kubelet refresh the volume now, instead of within about a minute.
kubectl "$@" annotate pods $pods --overwrite "dynamo/rotation=$version" > /dev/null || true
deadline=$(($(date +%s) + timeout))
for pod in $pods; do
    echo "waiting for $pod to receive the files"
    until kubectl "$@" exec --stdin "$pod" --container dynamo -- \
        cmp -s - /etc/dynamo/cluster.secret < "$copy" 2> /dev/null; do
        [ "$(date +%s)" -lt "$deadline" ] || fail 1 "$pod lacks the files after $timeout s"
        sleep 2
    done
done

echo "$files" |
    kubectl "$@" exec --stdin "$first" --container dynamo -- sh -c "$in_pod" sh $phase > /dev/null
echo "done"
