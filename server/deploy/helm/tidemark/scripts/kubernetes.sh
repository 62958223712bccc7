# The questions that run.sh asks the Kubernetes API.

SERVICE_ACCOUNT=/var/run/secrets/kubernetes.io/serviceaccount
SEEDS_PATH="/api/v1/namespaces/$POD_NAMESPACE/configmaps/${POD_NAME%-*}-seeds"

# Prints an object, or {} if it does not exist. Fails without an answer, which includes a refusal: an expired token says
# nothing about the object (INV-187). The arguments after the path are for curl.
api() {
    local host="$KUBERNETES_SERVICE_HOST" response
    [[ $host != *:* ]] || host="[$host]"
    # The header comes from a pipe, so that the token is in no argument list.
    response="$(curl --silent --show-error --max-time 10 --noproxy '*' --write-out '%{http_code}' \
        --cacert "$SERVICE_ACCOUNT/ca.crt" \
        --header @<(printf 'Authorization: Bearer %s' "$(<"$SERVICE_ACCOUNT/token")") \
        "${@:2}" "https://$host:$KUBERNETES_SERVICE_PORT$1")" || return
    case "${response: -3}" in
        200) printf '%s' "${response%???}" ;;
        404) say "the Kubernetes API returns ${response: -3} for $1" && printf '{}' ;;
        *) say "the Kubernetes API returns ${response: -3} for $1" && return 1 ;;
    esac
}

# Prints the zone of this pod's Kubernetes node. Tidemark's names start with a letter.
pod_zone() {
    api "/api/v1/nodes/$NODE_NAME" | jq --raw-output --exit-status --arg key "$ZONE_LABEL" \
        '.metadata.labels[$key] // empty | if test("^[A-Za-z]") then . else "z" + . end'
}

# Prints the number of pods that the StatefulSet should have; 0 if it is being deleted.
desired_replicas() {
    api "/apis/apps/v1/namespaces/$POD_NAMESPACE/statefulsets/${POD_NAME%-*}" | jq --exit-status \
        'if .metadata.deletionTimestamp then 0 else .spec.replicas // 0 end'
}

# Prints whether this seed has had a data directory before. Fails if that is unknown.
has_started_before() {
    api "$SEEDS_PATH" | jq --raw-output --exit-status --arg pod "$POD_NAME" \
        'select(.metadata) | .data[$pod] != null | tostring'
}

record_start() {
    api "$SEEDS_PATH" --request PATCH --header 'Content-Type: application/merge-patch+json' \
        --data "{\"data\": {\"$POD_NAME\": \"started\"}}" | jq --exit-status .metadata >/dev/null
}
