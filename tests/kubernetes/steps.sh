# Follows the Kubernetes sections of server/deploy/README.md in two clusters, and checks what each of them promises.
# The README, the chart and the tidemark command come from the release archive.

source "$HERE/lab.sh"
DEPLOY="$LAB/release/share/doc/tidemark/server/deploy"
STEPS=(start_services install_regions add_all_workloads use_workloads check_networks upgrade_under_writes
    grow_and_scale lose_east restore_a_backup rebuild_east)
JAVA=(java -Xmx512m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Dorg.slf4j.simpleLogger.defaultLogLevel=warn)
KAFKA=("${JAVA[@]}" -cp "$TIDEMARK_TEST_KAFKA/*")
export PATH="$LAB/release/bin:$PATH" KUBECONFIG="$LAB/east/kubeconfig:$LAB/west/kubeconfig"
export XDG_CONFIG_HOME="$LAB/config" XDG_CACHE_HOME="$LAB/cache" KUBECACHEDIR="$LAB/cache" NO_PROXY='*' no_proxy='*'
chart="$DEPLOY/helm/tidemark"
cd "$LAB/work"

fail() { echo "FAILED: $*" >&2 && return 1; }
expect() { [[ $2 == "$3" ]] || fail "$1: expected $3, but got $2"; }

helm() {
    if [[ " $* " == *" install "* ]]; then set -- "$@" --values "$HERE/values.yaml"; fi
    command helm "$@"
}

# Prints the code blocks of a language under a heading of the README.
blocks() {
    awk -v heading="### $2" -v start='```'"$1" '
        /^```$/ { inside = 0 }
        inside { print; found = 1; next }
        /^#+ / { chosen = $0 == heading }
        chosen && $0 == start { inside = 1 }
        END { exit !found }' "$DEPLOY/README.md"
}

follow() {
    local commands
    commands="$(blocks sh "$1")" || fail "the README has no commands under '$1'"
    eval "$commands"
}

# Prints the keys of the rows with a prefix: rows REGION PREFIX [TABLE]
rows() { tidemark --profile "$1" scan "${3:-telemetry}" --prefix "$2" --output jsonl | jq -r .row | sort -u; }
has_rows() { expect "rows $2 in $1" "$(rows "$1" "$2" | wc -l)" "$3"; }
node_stops() { cat "$LAB"/{east,west}/kubelet.log | grep -cE ' tidemark-[0-9]+ SIGTERM' || true; }

# Sends a reading for each device on standard input.
produce() {
    sed --unbuffered "s/.*/{\"device\": \"&\", \"time\": \"$(date --utc +%FT%TZ)\", \"level\": 1.5}/" |
        "${KAFKA[@]}" "$HERE/Producer.java"
}

put() {
    tidemark --address east.example.com:7311 --region-addresses west.example.com:7311 --cluster prod \
        --ca certs/ca.crt --token-file ingest.token put telemetry "$1" m:level=1.5
}

# Tries only once.
post() {
    curl --fail-with-body --silent --show-error --max-time 15 --cacert certs/ca.crt \
        --header "Authorization: Token $(<ingest.token)" --data-binary "$1 level=1.5" \
        "https://east.example.com:8086/api/v2/write?bucket=telemetry"
}

start_azurite() {
    # The account of every Azurite, its published key, and a SAS that is signed with it.
    local endpoint=http://storage.example.com:10000/devstoreaccount1
    local key=Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==
    local sas='sv=2019-12-12&ss=b&srt=co&sp=rwc&se=2999-01-01&sig=kuCbpvdBB7tngR95IhheVJk71ETvVud93x95ctkH6ZQ%3D'
    spawn ../azurite "$TIDEMARK_TEST_AZURITE" --blobHost 172.30.0.1 --inMemoryPersistence --skipApiVersionCheck \
        --disableTelemetry --disableProductStyleUrl --silent
    local container
    for container in witness backups; do
        within 180 curl --fail --silent --request PUT "$endpoint/$container?restype=container&$sas"
        printf '%s\n' "AZURE_STORAGE_ENDPOINT=$endpoint" AZURE_ALLOW_HTTP=true \
            AZURE_STORAGE_ACCOUNT_NAME=devstoreaccount1 "AZURE_STORAGE_ACCOUNT_KEY=$key" >"$container.env"
    done
}

start_services() {
    start_lab
    start_azurite
    sed '/^ssl\./,$d; s/,SASL_SSL:[^,]*//; s/{ip}/kafka.example.com/g' \
        "$HERE/../interop/tests/all/kafka/broker.properties" >broker.properties
    "${KAFKA[@]}" kafka.tools.StorageTool format --config broker.properties --cluster-id AAAAAAAAAAAAAAAAAAAAAg
    spawn ../kafka "${KAFKA[@]}" kafka.Kafka broker.properties
    start_cluster east 1
    start_cluster west 2
    seq --format kafka-%g 100 | produce
}

install_regions() {
    follow Install
    follow "Replicate a table"
    # The later steps check that every writer follows the owner, which only this mode requires.
    tidemark --profile east dr mode telemetry active-passive --yes
    expect "restarts of nodes" "$(node_stops)" 0
    grep -q '"event":"action".*alice.*CreateTable' "$LAB"/east/pods/tidemark-?.log || fail "no audit log on stdout"
}

add_all_workloads() {
    local region
    for region in east west; do
        kubectl --context "$region" label namespace db pod-security.kubernetes.io/enforce=restricted
    done
    follow "Add ingest, gateways and jobs"
    expect "restarts of nodes" "$(node_stops)" 0
}

use_workloads() {
    within 120 has_rows west kafka- 100
    post influx-1
    cat gateways/client-storm.{key,crt} >storm.pem
    # West is the standby, so its gateway has to follow the table's owner.
    in_pod west tidemark-0 "$TIDEMARK_TEST_JAVA_17_HOME/bin/java" "${JAVA[@]:1}" \
        -cp "$TIDEMARK_TEST_HBASE_CLIENT/*" "$HERE/HBaseClient.java" hbase-1
    tidemark --profile east replication wait telemetry
    local database="host=tidemark-sql.db.svc.cluster.local port=7432 sslmode=verify-full sslrootcert=gateways/ca.crt"
    local query="SELECT count(*) FROM telemetry.m_latest WHERE row ~ '^(kafka|influx|hbase)-'"
    expect "rows in SQL" "$(PGPASSWORD="$(<storm.token)" in_pod east tidemark-0 psql "$database" -Atc "$query")" 102

    blocks yaml "Azure workload identity" >identity.yaml
    local labelled='[.items[] | select(any(..; ."azure.workload.identity/use"? == "true")).metadata.name] | sort | .[]'
    helm template tidemark "$chart" -n db --values values.yaml --values workloads.yaml --values identity.yaml |
        kubectl --context east apply --server-side --force-conflicts --dry-run=server -f - -o json >identity.json
    expect "workloads with the identity" "$(jq -r "$labelled" identity.json | xargs)" \
        "tidemark tidemark-backup tidemark-prune tidemark-verify tidemark-verify-full"
}

# Prints the ports that a new pod in a namespace reaches.
reachable_ports() {
    local target image
    image="$(kubectl --context east -n db get pod tidemark-0 -o jsonpath='{.spec.containers[0].image}')"
    kubectl --context east create namespace "$1" >&2
    within 60 kubectl --context east -n "$1" run "$1" --image "$image" --command -- sleep infinity
    kubectl --context east -n "$1" wait pod "$1" --for condition=ready --timeout 2m >&2
    for target in tidemark:{7311,7312} tidemark-sql:7432 tidemark-hbase:16020 tidemark-kafka-readings-pods:7390; do
        if in_pod east "$1" timeout 5 bash -c ": </dev/tcp/${target%:*}.db.svc.cluster.local/${target#*:}"; then
            echo "${target#*:}"
        fi
    done
}

check_networks() {
    expect "ports that a stranger reaches" "$(reachable_ports stranger | xargs)" 7311
    expect "ports that Prometheus reaches" "$(reachable_ports monitoring | xargs)" "7311 7312 7390"
    in_pod east monitoring curl --ipv6 --fail --silent --show-error --max-time 30 --cacert certs/ca.crt \
        https://tidemark.db.svc.cluster.local:7312/readyz
}

# Repeats a write until the file `stop` exists, and records the keys in COMMAND.written or COMMAND.failed.
keep_writing() {
    local count=0 outcome
    touch "$1".{written,failed}
    until [[ -e stop ]]; do
        count=$((count + 1))
        if "$1" "$1-$count" >>"$1.log" 2>&1; then outcome=written; else outcome=failed; fi
        echo "$1-$count" >>"$1.$outcome"
        sleep 0.2
    done
}

send() { echo "$1" >&3; }

has_written_rows() { [[ -z "$(rows "$1" "$2-" | comm -13 - <(sort "$2.written"))" ]]; }

# The new release has the same programs under another tag.
upgrade_under_writes() {
    local writer writers=() image=("$LAB"/images/*/tidemark:*)
    ln -s "${image[0]}" "${image[0]%:*}:next"
    helm package "$chart" --app-version next --destination next
    chart="$(echo next/*.tgz)"
    keep_writing put & writers+=($!)
    keep_writing post & writers+=($!)
    keep_writing send 3>&1 | produce & writers+=($!)
    follow Upgrade
    touch stop
    for writer in "${writers[@]}"; do wait "$writer"; done
    expect "restarts of nodes" "$(node_stops)" 6
    for writer in put post send; do
        echo "$writer: $(wc -l <"$writer.written") writes succeeded and $(wc -l <"$writer.failed") failed"
        [[ -s $writer.written ]] || fail "$writer wrote nothing"
        within 120 has_written_rows east "$writer"
        within 120 has_written_rows west "$writer"
    done
    expect "failed writes (see put.log and post.log)" "$(cat ./*.failed | wc -l)" 0
}

has_nodes() {
    local nodes='[.[] | select(.state == "active" and .replicas > 0)] | length'
    expect "nodes with replicas" "$(tidemark --profile west node list --output jsonl | jq --slurp "$nodes")" "$1"
}

grow_and_scale() {
    local before sizes='{range .items[*]}{.status.capacity.storage}{" "}{end}'
    before="$(node_stops)"
    follow "Grow the volumes"
    follow Scale
    expect "restarts of nodes" "$(node_stops)" "$before"
    expect "volumes" "$(kubectl --context west -n db get pvc -o jsonpath="$sizes" | xargs)" "6Ti 6Ti 6Ti 6Ti 6Ti 6Ti"
    tidemark --profile west table create spread --family m --split-at b --split-at c --split-at d
    within 300 has_nodes 6
    upgrade west --set replicas=3
    kubectl --context west -n db wait pod tidemark-{3,4,5} --for delete --timeout 10m
    has_nodes 3
    tidemark --profile west cluster health --wait 5m
}

lose_east() {
    # The standby takes over only a table that the witness protects.
    within 120 tidemark --profile west dr status
    destroy_cluster east
    seq --format later-%g 100 | produce
    within 120 put survivor
    within 300 has_rows west later- 100
    has_rows west survivor 1
    has_rows west kafka- 100
}

restore_a_backup() {
    follow "Restore a backup"
    expect "restored rows" "$(rows west kafka- restored | wc -l)" 100
    expect "rows that are newer than the backup" "$(rows west later- restored)" ""
}

rebuild_east() {
    start_cluster east 1
    follow "Rebuild a lost region"
    has_rows east later- 100
    post home
}

run_steps() {
    local step start
    for step in "${STEPS[@]}"; do
        echo "==> $step" >&2
        start=$SECONDS
        "$step"
        echo "==> $step passed in $((SECONDS - start)) s" >&2
    done
    echo "${#STEPS[@]} passed, 0 failed"
}
