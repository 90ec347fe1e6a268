#!/bin/sh
# Replaces the outdated pods of the StatefulSet, one at a time. See docs/operating/containers.md.
#
#     sh dynamo/deploy/rollout.sh [kubectl options, such as --namespace shop]
#
# A ready pod is evicted only while all pods are ready and the ring is healthy. The script exits
# with 1 after TIMEOUT seconds without progress. It keeps no state, so it can be run again.
set -eu

timeout=${TIMEOUT:-900}
case $timeout in *[!0-9]*)
    echo "TIMEOUT must be a whole number of seconds" >&2
    exit 2
esac

# Prints "READY NAME UID" for each pod that is not terminating. READY is yes or no.
list_pods() {
    kubectl "$@" get pods --output go-template='{{range .items}}
        {{- if not .metadata.deletionTimestamp}}{{$ready := "False"}}
        {{- range .status.conditions}}{{if eq .type "Ready"}}{{$ready = .status}}{{end}}{{end}}
        {{- if eq $ready "True"}}yes{{else}}no{{end}} {{.metadata.name}} {{.metadata.uid}}{{"\n"}}
        {{- end}}{{end}}'
}

# Prints the result of one attempt: "done", "evicted POD", or the reason to wait.
step() {
    fields='{.metadata.namespace} {.spec.replicas} {.metadata.generation}'
    fields="$fields {.status.observedGeneration} {.status.updateRevision}"
    state=$(kubectl "$@" get statefulset dynamo --output jsonpath="$fields") || return
    read -r namespace replicas generation observed revision <<END
$state
END
    if [ "$observed" != "$generation" ]; then
        echo "waiting for the controller to see the new template"
        return
    fi
    selector=app.kubernetes.io/name=dynamo,statefulset.kubernetes.io/pod-name
    outdated=$(list_pods "$@" --selector "$selector,controller-revision-hash!=$revision") || return
    pods=$(list_pods "$@" --selector "$selector") || return
    # Unready pods come first.
    read -r ready pod uid <<END
$(echo "$outdated" | sort -k1,1 -k2,2r)
END
    # An unready pod is replaced without these checks, because the new template may be its fix.
    if [ "$ready" != no ]; then
        count=$(echo "$pods" | grep -c ^yes) || true
        if [ "$count" != "$replicas" ]; then
            echo "waiting: $count pods are ready, and the StatefulSet has $replicas replicas"
            return
        fi
        if [ -z "$pod" ]; then
            echo "done"
            return
        fi
        # Readiness does not cover pending hints, or members that have no pod.
        if ! health=$(kubectl "$@" exec "$pod" --container dynamo -- dynamo health 2>&1); then
            echo "waiting for a healthy ring: $health"
            return
        fi
    fi
    # Unlike a deletion, an eviction respects the disruption budget, which node drains share.
    eviction='{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "'$pod'"},
        "deleteOptions": {"preconditions": {"uid": "'$uid'"}}}'
    url=/api/v1/namespaces/$namespace/pods/$pod/eviction
    if reply=$(echo "$eviction" | kubectl "$@" create --raw "$url" --filename - 2>&1); then
        echo "evicted $pod"
    else
        echo "waiting to evict $pod: $reply"
    fi
}

previous=
progress=$(date +%s)
while true; do
    result=$(step "$@")
    [ "$result" = "$previous" ] || printf '%s\n' "$result"
    previous=$result
    case $result in
        done) exit 0 ;;
        evicted*) progress=$(date +%s) ;;
    esac
    if [ $(($(date +%s) - progress)) -gt "$timeout" ]; then
        echo "no progress for $timeout s: fix the cause above, and run this script again" >&2
        exit 1
    fi
    sleep 2
done
