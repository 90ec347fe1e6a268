#!/bin/sh
# Does the steps of a runbook on each host of a ring that runs under systemd, as root over SSH.
#
#     dynamo-hosts.sh start FILE...              copy each node's files to its host, and start it
#     dynamo-hosts.sh add FILE...                the same, after a health check and `keys admit`
#     dynamo-hosts.sh restore BACKUP DIR         restore every node in BACKUP, then start them
#     dynamo-hosts.sh restart [NODE...]          restart one host at a time
#     dynamo-hosts.sh upgrade WHEEL [NODE...]    back up, then upgrade one host at a time
#     dynamo-hosts.sh downgrade WHEEL [NODE...]  the same, with a repair after each host
#
#     --url URL      the ring, instead of DYNAMO_URL
#     --skip CHECK   continue without this check: health, quorum, backup or verify
#
# FILE is a node's configuration file, and DIR has such a file for each node. The default NODEs are
# all members. If no node responds, write each as NODE@HOST. TIMEOUT limits each wait for a healthy
# ring, by default to 900 seconds. BACKUPS is the directory for backups, by default ./backups.
#
# The script stops at the first failure. Run it again to continue. It needs GNU coreutils.
set -eu

# The paths on a host, as in `dynamo docs deploy`.
state=/var/lib/dynamo
venv=/opt/dynamo
units=/etc/systemd/system
unfinished=/var/lib/dynamo-unfinished # exists until a host is back in a healthy ring

fail() {
    printf 'dynamo-hosts.sh: %s\n' "$*" >&2
    exit 1
}

usage() {
    sed -n '2,/^set /s/^# \{0,1\}//p' "$0"
    exit "$1"
}

# Whether the list $1 has the word $2.
contains() {
    case " $1 " in *" $2 "*) ;; *) return 1 ;; esac
}

is_skipped() {
    contains "$skipped" "$1"
}

# Commands for a host contain names and paths without quotes.
check_plain() {
    for word; do
        case $word in
            "" | -* | *[!A-Za-z0-9_./+@-]*) fail "'$word' has unsupported characters" ;;
        esac
    done
}

# Runs commands on $host. The lock waits for those of an interrupted run.
remote() {
    ssh -n -o ConnectTimeout=20 -o ServerAliveInterval=15 "root@$host" \
        "set -e; umask 022; exec 9> /run/dynamo-hosts.lock; flock 9; $1"
}

# Prints the value of the Python expression $2, in which `x` is the JSON document $1.
query() {
    printf %s "$1" | python3 -c "import json, sys; x = json.load(sys.stdin); print($2)"
}

# Sets $running to the nodes that are running on $host.
find_running() {
    running=$(remote "systemctl list-units --plain --no-legend --state=active 'dynamo@*'")
    running=$(echo "$running" | sed -n 's/^dynamo@\([^ ]*\)\.service .*/\1/p' | xargs)
}

wait_for_health() {
    is_skipped health || dynamo health --wait "$1s"
}

# --- start, add, restore --------------------------------------------------------------------------

# Sets $node, $host, $key and $secret from the configuration file $1.
read_file() {
    file=$(realpath -s -- "$1")
    shown=$(dynamo config show -c "$file" --json) || fail "$(dynamo config check "$file")$advice"
    wanted="'node.name', 'node.client', 'node.key_file', 'cluster.secret_file'"
    shown=$(query "$shown" "*(x['settings'][name]['value'] for name in ($wanted)), sep='\n'")
    { read -r node; read -r host; read -r key; read -r secret; } << END
$shown
END
    host=${host%:*}
    [ -n "$key" ] || fail "$1 has no key_file, without which the systemd unit cannot run a node"
    key=$(cd "${file%/*}/" && realpath -sm -- "$key")
    secret=$(cd "${file%/*}/" && realpath -sm -- "$secret")
    [ -e "$secret" ] || fail "there is no secret file $secret$advice"
    check_plain "$node" "$host" "${key##*/}" "${secret##*/}"
}

# Checks that $host is prepared, and does not belong to another ring.
check_host() {
    remote "test -x $venv/bin/dynamo && test -f $units/dynamo@.service" ||
        fail "$host is unreachable, or lacks dynamo or its unit: see dynamo docs deploy"
    print_id='s/.*"id": *"\([^"]*\)".*/\1/p'
    ring=$(remote "sed -n '$print_id' $state/${secret##*/} 2> /dev/null || true")
    [ -z "$ring" ] || [ "$ring" = "$(sed -n "$print_id" "$secret")" ] ||
        fail "$host has the files of another ring in $state: use another host, or move them away"
}

# Copies the file $1 to the name $2 on $host. A different file there is kept as $2.~1~.
copy_file() {
    scp -q "$1" "root@$host:dynamo-hosts.tmp"
    remote "cmp -s dynamo-hosts.tmp $state/$2 || {
            test ! -e $state/$2 || echo '$host: the previous $2 is kept in $state'
            install --backup=numbered -o dynamo -g dynamo -m 600 dynamo-hosts.tmp $state/$2
        }
        rm dynamo-hosts.tmp"
}

# Copies the files of $node, sets $data, and lets the unit write there.
copy_files() {
    echo "Copying the files of $node to $host."
    # On the host, the access key and the secret are next to the configuration file.
    sed -E "s#^( *(key|secret)_file *= *[\"'])[^\"']*/#\\1#" "$file" > "$scratch/node.toml"
    copy_file "$scratch/node.toml" "$node.toml"
    copy_file "$key" "${key##*/}"
    # A host's own secret may be newer, because nodes update it in a rotation.
    if [ -z "$ring" ] || [ "$action" = restore ]; then copy_file "$secret" "${secret##*/}"; fi
    find_data
    case $data in "$state"/*) return ;; esac
    disk=${data%/*}
    remote "test -d $data || { test -d $disk/ && test \$(findmnt -no TARGET -T $disk/) != /; }" ||
        fail "$host has no disk at $disk/ for $data: mount it, or create that directory yourself"
    remote "test -d $data || install -d -o dynamo -g dynamo -m 700 $data
        mkdir -p $units/dynamo@$node.service.d
        printf '%s\\n' [Unit] RequiresMountsFor=$data [Service] ReadWritePaths=${disk:-$data} \\
            > $units/dynamo@$node.service.d/data.conf
        systemctl daemon-reload"
}

find_data() {
    data=$(remote "$venv/bin/dynamo config show -c $state/$node.toml --json") ||
        fail "$host rejects $node.toml: $data"
    data=$(query "$data" "x['settings']['node.data_dir']['value']")
    check_plain "$data"
}

start_node() {
    find_running
    remote "systemctl enable --quiet --now dynamo@$node" || fail_with_log "$node"
    if contains "$running" "$node"; then
        echo "$node was already running on $host. It reads changed files when it restarts."
    else
        echo "$node has started on $host."
    fi
}

fail_with_log() {
    remote "journalctl --no-pager --lines 10 $(printf ' --unit dynamo@%s' "$@")" >&2 || true
    fail "$* did not start on $host. Correct the cause, and run this script again"
}

start() {
    for each; do read_file "$each"; check_host; done
    [ "$action" = start ] || wait_for_health 30
    for each; do
        read_file "$each"
        check_host
        [ "$action" = start ] || dynamo keys admit --if-needed "$key"
        copy_files
        start_node
    done
}

# Sets $is_restored if $data on $host came from this backup, and fails if it has other data.
check_data() {
    run=$(query "$(cat "$backup/$part/backup.json")" "x.get('run') or 'unknown'")
    check_plain "$run"
    is_restored=$(remote "grep -s '\"run\": \"$run\"' $data/restored.json || true")
    has_data=$(remote "test ! -d $data || ls -A $data")
    [ -n "$is_restored" ] || { [ -z "$has_data" ] && ! contains "$running" "$node"; } ||
        fail "$node has data on $host. To restore it anyway, first run:
  ssh root@$host 'systemctl stop dynamo@$node && mv -T --backup=numbered $data $data.old'"
}

# Reads the file of $part, and checks its host. Only an earlier run may have started its node.
check_part() {
    [ -e "$directory/$part.toml" ] ||
        fail "there is no $directory/$part.toml: copy it from $backup/$part/node.toml"
    read_file "$directory/$part.toml"
    check_host
    find_running
    contains "$running" "$node" || return 0
    find_data
    check_data
}

restore() {
    backup=$(realpath -s -- "$1")
    directory=$2
    advice="
Without the original ring's files, see dynamo docs disaster-recovery#every-machine-is-lost"
    dynamo verify "$backup" || is_skipped verify || fail "nothing was restored"
    set -- "$backup"/*/backup.json
    [ -e "$1" ] || fail "$backup must be a whole backup, with a directory for each node"
    parts=$(for each; do basename "${each%/*}"; done | grep -v '\.part$')
    for part in $parts; do check_part; done
    for part in $parts; do
        check_part
        ! contains "$running" "$node" || continue
        remote "systemctl stop dynamo@$node" # it may be waiting to restart
        copy_files
        check_data
    done
    for part in $parts; do restore_part; done
    [ ! -s "$scratch/warnings" ] ||
        fail "no node was started, because of the warnings above. Correct their causes, and run" \
            "this script again to start the nodes"
    for part in $parts; do read_file "$directory/$part.toml"; start_node; done
}

restore_part() {
    read_file "$directory/$part.toml"
    find_running
    find_data
    check_data
    copy=$data.dynamo-hosts.tmp # on the node's disk
    remote "rm -rf $copy"
    if [ -n "$is_restored" ]; then
        echo "$node is already restored from this backup."
        return
    fi
    echo "Copying the backup of $node to $host, and restoring it."
    remote "install -d -m 700 $copy; rmdir $data 2> /dev/null || true"
    scp -r "$backup/$part" "root@$host:$copy"
    force=$(! is_skipped verify || echo --force)
    result=$(remote "trap 'rm -rf $copy' EXIT
        $venv/bin/dynamo restore $copy/$node -c $state/$node.toml $force 2>&1") || fail "$result"
    printf '%s\n' "$result" | grep -v -e '^$' -e '^Once every node'
    printf '%s\n' "$result" | grep ^WARNING >> "$scratch/warnings" || true
}

# --- restart, upgrade, downgrade ------------------------------------------------------------------

# Sets $hosts to one word for each host, in the form HOST,NODE,NODE.
find_hosts() {
    members=
    if printf '%s\n' "$@" | grep -qv @; then
        status=$(dynamo status --json) || fail "no member list: $status"
        members=$(query "$status" \
            "*(n['name'] + '@' + n['address'].rpartition(':')[0] for n in x['nodes'])")
    fi
    if [ $# = 0 ]; then selected=$members; else selected=; fi
    for name; do
        member=$(echo "$members" | tr ' ' '\n' | awk -F@ -v name="$name" '$1 == name')
        case $name in *@*) member=$name ;; esac
        [ -n "$member" ] || fail "$name is not one of the members: $members"
        selected="$selected $member"
    done
    for member in $selected; do check_plain "${member%%@*}" "${member#*@}"; done
    hosts=$(echo "$selected" | tr ' ' '\n' | awk -F@ 'NF && !seen[$0]++ {
            if (!($2 in nodes)) order[++count] = $2
            nodes[$2] = nodes[$2] "," $1
        } END { for (i = 1; i <= count; i++) print order[i] nodes[order[i]] }')
}

# Sets $host, $nodes and $services from a word of $hosts.
select_host() {
    host=${1%%,*}
    nodes=$(echo "${1#*,}" | tr , ' ')
    services=$(for name in $nodes; do printf 'dynamo@%s ' "$name"; done)
}

# Checks $host, and sets $progress to "pending" or "done". If an earlier run did not finish it, that
# is "stopped" or "started" instead.
examine_host() {
    find_running
    previous=$(remote "cat $unfinished 2> /dev/null || true")
    progress=${previous:+started}
    for name in $nodes; do
        remote "test -e $state/$name.toml" || fail "$host has no $state/$name.toml"
        contains "$running" "$name" || progress=${previous:+stopped}
    done
    if [ "$action" = restart ]; then
        [ "$progress" != stopped ] || [ "$previous" = restart ] ||
            fail "$host is in the middle of an installation: run upgrade or downgrade"
        progress=${progress:-pending}
        return
    fi
    [ "$progress,$previous" != stopped,restart ] || is_skipped backup ||
        fail "$host has not finished a restart, so no backup is possible: run restart first"
    for name in $running; do
        contains "$nodes" "$name" ||
            fail "$name shares the installation on $host: also name it, as $name@$host"
    done
    records="$venv/lib/python3*/site-packages/dynamo*.dist-info"
    installed=$(remote "ls -d $records 2> /dev/null || true" | sed 's/.*-\(.*\)\.dist-info/\1/')
    newest=$(printf '%s\n' "$installed" "$release" | sort -V | tail -n 1)
    [ "$newest" = "$release" ] || [ "$action" = downgrade ] ||
        fail "$host has the newer release $newest: see dynamo docs restart-and-upgrade#downgrading"
    # pip records the checksum of the wheel, which also tells a compiled one from a plain one.
    has_wheel=$(remote "grep -ls $checksum $records/direct_url.json || true")
    for name in $nodes; do
        [ "$(query "$versions" "(x['nodes'] or {}).get('$name')")" = "$release" ] || has_wheel=
    done
    progress=${progress:-$([ -n "$has_wheel" ] && echo "done" || echo pending)}
}

# Installs the wheel in a temporary environment, and keeps the packages that it needs.
try_wheel() {
    echo "Trying $release on $host."
    remote "rm -rf $trial; mkdir $trial"
    scp -q "$wheel" "root@$host:$trial/"
    remote "$venv/bin/python -m venv $trial/venv
        $trial/venv/bin/pip wheel --quiet --wheel-dir $trial/wheels $package
        $trial/venv/bin/pip install $offline $package
        $trial/venv/bin/dynamo version" || fail "the wheel does not work on $host"
}

restart_host() {
    [ "$action" = restart ] || try_wheel
    find_running
    without=$(for name in $nodes; do ! contains "$running" "$name" || echo "--without=$name"; done)
    # shellcheck disable=SC2086
    [ -z "$without" ] || is_skipped quorum || dynamo health $without
    install=
    [ "$action" = restart ] || install="$venv/bin/pip install --force-reinstall $offline $package
        cp $venv/lib/python3*/site-packages/dynamo/deploy/dynamo@.service $units/
        systemctl daemon-reload
        rm -rf $trial"
    echo "Restarting $nodes on $host."
    # A node drains itself when it stops, so no failure can leave it drained.
    # shellcheck disable=SC2086
    remote "echo $action > $unfinished; sync $unfinished; systemctl stop $services
        $install
        systemctl start $services" || fail_with_log $nodes
    wait_for_health "$timeout"
    [ "$action" != downgrade ] || dynamo repair
    remote "rm $unfinished"
}

read_wheel() {
    [ -f "$1" ] || fail "there is no wheel $1"
    wheel=$(realpath -s -- "$1")
    check_plain "${wheel##*/}"
    release=$(echo "${wheel##*/}" | sed -n 's/^dynamo[a-z_]*-\([^-]*\)-.*\.whl$/\1/p')
    [ -n "$release" ] || fail "$1 is not a wheel of dynamo"
    checksum=$(sha256sum < "$wheel" | cut -c 1-64)
    trial=$venv-trial
    name=${wheel##*/}
    package="'${name%%-*}[metrics] @ file://$trial/$name#sha256=$checksum'"
    offline="--quiet --disable-pip-version-check --no-index --find-links $trial/wheels"
    versions=$(dynamo version --json)
}

roll() {
    find_hosts "$@"
    stopped='' rest='' first_wait=30
    for each in $hosts; do
        select_host "$each"
        examine_host
        case $progress in
            stopped) stopped="$stopped $each" ;;
            started) rest="$each $rest" first_wait=$timeout ;;
            pending) rest="$rest $each" ;;
            *) echo "$host already runs this wheel." ;;
        esac
    done
    # The ring cannot become healthy without these hosts, and the earlier run has backed it up.
    for each in $stopped; do select_host "$each"; restart_host; done
    [ -z "$rest" ] || wait_for_health "$first_wait"
    if [ -n "$rest" ] && [ "$action" != restart ] && ! is_skipped backup; then
        backup=${BACKUPS:-backups}/before-$release-$(date +%Y%m%d-%H%M%S)
        dynamo backup --fetch -- "$backup"
        dynamo verify -- "$backup"
    fi
    for each in $rest; do select_host "$each"; restart_host; done
    dynamo version
}

# --- arguments ------------------------------------------------------------------------------------

skipped='' option='' advice=''
for word; do
    shift
    case $option,$word in
        --url,?*) export DYNAMO_URL="$word" option= ;;
        --skip,health | --skip,quorum | --skip,backup | --skip,verify)
            skipped="$skipped $word" option= ;;
        ,--url | ,--skip) option=$word ;;
        ,-h | ,--help) usage 0 ;;
        ,--) option=-- ;;
        ,[!-]* | --,?*) set -- "$@" "$word" ;;
        *) usage 2 >&2 ;;
    esac
done
case $option in --?*) usage 2 >&2 ;; esac
timeout=${TIMEOUT:-900}
case $timeout in *[!0-9]*) fail "TIMEOUT must be a whole number of seconds" ;; esac
[ ! -f "${0%/*}/dynamo" ] || PATH=${0%/*}:$PATH # the `dynamo` and `python3` of this installation
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
trap 'exit 130' INT TERM HUP

action=${1-}
case $action,$# in
    start,1 | add,1 | upgrade,1 | downgrade,1) usage 2 >&2 ;;
    start,* | add,*) shift; start "$@" ;;
    restore,3) restore "$2" "$3" ;;
    restart,*) shift; roll "$@" ;;
    upgrade,* | downgrade,*) read_wheel "$2"; shift 2; roll "$@" ;;
    *) usage 2 >&2 ;;
esac
