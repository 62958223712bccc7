#!/usr/bin/env bash
# The main process of a pod. It runs tidemarkd, and decides what SIGTERM means:
#
#   the StatefulSet still wants this pod   restart, once the other replicas are healthy
#   it has 0 replicas or is deleted        stop, and keep everything
#   it has shrunk to 3 or more             decommission the node, which serves until it is removed
#   it has shrunk to 1 or 2                keep serving until that is corrected
#   Kubernetes does not answer             keep serving, and act on its last answer
set -euo pipefail
CONFIG="$(dirname "${BASH_SOURCE[0]}")"
source "$CONFIG/kubernetes.sh"

VOLUME=/var/lib/tidemark
DATA="$VOLUME/data"
ORDINAL="${POD_NAME##*-}"
REPLICAS_MIN=3
# The exit status of a node that was removed, whose ID belongs to a lost volume, or whose volume is an old copy.
EXCLUDED=3
POLL_SECONDS=2

server=
stopping=false
leaving=false

say() { printf 'run.sh: %s\n' "$*" >&2; }

is_running() { kill -0 "$server" 2>/dev/null; }

is_ready() {
    curl --silent --fail --max-time 10 --noproxy '*' --insecure --output /dev/null https://localhost:7312/readyz
}

is_seed() {
    ((ORDINAL < REPLICAS_MIN)) && [[ $(<"$CONFIG/bootstrap") == true ]] && ! compgen -G "$VOLUME/excluded-*" >/dev/null
}

# The record is outside the volume, because it must outlive it.
record_start_once_initialized() {
    while is_running; do
        if [[ -e $DATA/identity.json ]] && record_start; then return; fi
        sleep "$POLL_SECONDS"
    done
}

start() {
    local arguments=() zone has_started
    if zone="$(pod_zone)"; then
        arguments+=(--zone "$zone")
    elif [[ -e $DATA/identity.json ]]; then
        say "cannot read the zone; keeping that of the last start"
    else
        say "cannot read the label $ZONE_LABEL of node $NODE_NAME; check it, or set zones.label"
        exit 1
    fi
    if ! is_seed; then
        arguments+=(--join "$JOIN_ADDRESS")
    elif [[ -e $DATA/identity.json ]]; then
        # A pod that has lost its volume once has another ID than its entry among the seeds.
        [[ $(jq .node "$DATA/identity.json") == $((ORDINAL + 1)) ]] || arguments+=(--join "$JOIN_ADDRESS")
    elif ! has_started="$(has_started_before)"; then
        say "the volume is empty, and the ConfigMap ${POD_NAME%-*}-seeds cannot be read; check the chart's Role"
        exit 1
    elif [[ $has_started == true ]]; then
        say "the volume is empty, but this pod has run before; it joins as a new node, and founds no region"
        arguments+=(--join "$JOIN_ADDRESS")
    else
        arguments+=(--init)
    fi
    tidemarkd "${arguments[@]}" &
    server=$!
    if ((ORDINAL < REPLICAS_MIN)); then record_start_once_initialized & fi
}

# Returns when the node has exited, or when the StatefulSet no longer asks for its removal. Sets `replicas`.
leave_if_scaled_down() {
    local id="$1" answer
    replicas=
    while is_running; do
        if answer="$(desired_replicas)"; then replicas="$answer"; fi
        if [[ -z $replicas ]]; then
            # INV-187: pods that took this for a restart would stop together, with their replicas.
            say "serving until the Kubernetes API tells a restart from a scale-down"
        elif ((replicas == 0 || ORDINAL < replicas)); then
            if $leaving; then tidemark node activate "$id" || true; fi
            return 0
        elif ((replicas < REPLICAS_MIN)); then
            say "a region needs $REPLICAS_MIN nodes; scale the StatefulSet back up, or to 0 to stop the region"
        elif ! $leaving && tidemark node decommission "$id" --yes --no-wait; then
            leaving=true
        fi
        sleep "$POLL_SECONDS"
    done
}

# Deleting a pod, unlike a rollout, does not wait until the other pods are ready.
wait_for_other_replicas() {
    local deadline=$((SECONDS + RESTART_WAIT_SECONDS)) findings
    while ((SECONDS < deadline)) && is_running && is_ready; do
        findings="$(tidemark cluster health --output jsonl 2>/dev/null)" || (($? == 1)) || findings=unknown
        [[ $findings == unknown || $findings == *_UNDER_REPLICATED* ]] || return 0
        say "postponing the restart, because the region is under-replicated or its health is unknown"
        sleep "$POLL_SECONDS"
    done
}

stop() {
    trap '' TERM INT
    stopping=true
    [[ -n $server ]] || exit 0
    local id replicas=0
    id="$(jq .node "$DATA/identity.json")" || id=0
    # A node without an ID has not joined yet.
    ((id == 0)) || leave_if_scaled_down "$id"
    [[ $replicas == 0 ]] || wait_for_other_replicas
    kill -TERM "$server" 2>/dev/null || true
}

# Makes room for a new node. Only a directory that this script has seen drained is deleted.
set_data_aside() {
    local aside
    aside="$VOLUME/excluded-$(date --utc +%Y%m%dT%H%M%S.%N)"
    mv "$DATA" "$aside"
    if $leaving; then
        rm -rf "$aside"
    else
        say "moved the data directory to $aside; this pod joins as a new node"
    fi
}

trap stop TERM INT
while true; do
    start
    status=0
    wait "$server" || status=$?
    # A signal interrupts the first wait.
    if $stopping; then status=0 && wait "$server" || status=$?; fi
    ((status == EXCLUDED)) || exit "$status"
    # If every volume was restored, setting the older ones aside would cost the region its quorum.
    if jq --exit-status '.[0].is_rolled_back' "$DATA/GENERATION" >/dev/null 2>&1; then exit "$status"; fi
    server=
    set_data_aside
    if $stopping; then exit 0; fi
done
