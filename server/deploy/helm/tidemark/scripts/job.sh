#!/bin/bash
# Runs one scheduled task, for the chart's CronJobs and for tidemark-job@.service:
# job.sh backup|prune|verify|verify-full
#
#   BACKUP_TABLES  the tables to back up, separated by spaces
#   BACKUP_URL     the location of the backups
#   PRUNE_FLAGS    which backups to keep, such as --keep 7 --keep-within 30d
#   VERIFY_SINCE   the oldest timestamp that verify compares; -2d by default, and empty for all. verify-full ignores it.
#   VERIFY_RATE    the bytes per second that both compare; 32MiB by default, and empty for no limit
#   PROGRESS_URL   if set, both save their progress in this directory or object store, and continue from it
#   METRICS_DIR    if set, the time of the last success is written there for node_exporter's textfile collector
#   TIDEMARK_*     how to connect
set -euo pipefail
task=${1:-}

# A table that fails does not keep the others from being backed up.
backup() {
    local tables table status=0
    read -ra tables <<<"${BACKUP_TABLES:-}"
    : "${tables[0]:?BACKUP_TABLES is empty}"
    for table in "${tables[@]}"; do
        tidemark backup create "$table" --to "${BACKUP_URL:?}" || status=$?
    done
    return "$status"
}

prune() {
    local flags
    read -ra flags <<<"${PRUNE_FLAGS:?}"
    tidemark backup prune --from "${BACKUP_URL:?}" "${flags[@]}" --yes
}

verify-full() {
    local rate=${VERIFY_RATE-32MiB}
    tidemark replication verify --all ${rate:+--rate "$rate"} ${PROGRESS_URL:+--progress "$PROGRESS_URL"} "$@"
}

verify() {
    local since=${VERIFY_SINCE--2d}
    verify-full ${since:+--since "$since"}
}

# The rename keeps the collector from reading half of the file.
record() {
    local file=$METRICS_DIR/$task.prom
    echo "tidemark_job_last_success_timestamp_seconds{task=\"$task\"} $1" >"$file.tmp"
    chmod 644 "$file.tmp"
    mv "$file.tmp" "$file"
}

[[ $task =~ ^(backup|prune|verify|verify-full)$ ]] || { echo "usage: $0 backup|prune|verify|verify-full" >&2; exit 2; }
# A task that has never succeeded counts as overdue.
[[ -z ${METRICS_DIR:-} || -e $METRICS_DIR/$task.prom ]] || record 0
"$task"
[[ -z ${METRICS_DIR:-} ]] || record "$(date +%s)"
