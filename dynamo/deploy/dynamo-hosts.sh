#!/bin/sh
# Runs `dynamo hosts` with the exit codes of 0.9.0, in which a refusal is 1. TIMEOUT is its --wait
# in seconds, and BACKUPS its --backups. Without --user, it first tries to log in as root.
[ ! -f "${0%/*}/dynamo" ] || PATH=${0%/*}:$PATH # the `dynamo` of this installation
_DYNAMO_HOSTS_SCRIPT=1 exec dynamo hosts "$@"
