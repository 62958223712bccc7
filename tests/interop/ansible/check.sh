#!/bin/bash
# Follows docs/operations/deploy.md on eight hosts and an operator's machine: check.sh ARCHIVE IMAGE_DIRECTORY
# The Kafka broker's jars are in $TIDEMARK_TEST_KAFKA.
set -euo pipefail
HERE=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
source "$HERE/hosts.sh"

NODES=(east-{1,2,3} west-{1,2,3})
PLAY='ansible-playbook -i inventory.yml playbook/deploy.yml'

say() { printf '%4d s  %s\n' "$SECONDS" "$*"; }
fail() { echo "FAILED: $*" >&2; exit 1; }

# Prints the Nth code block of a language in the guide, with the name of the archive under test.
block() {
    awk -v fence="\`\`\`$1" -v n="$2" '$0 == "```" { on = 0 } on; $0 == fence { on = ++seen == n }' \
        "$HERE/../../../docs/operations/deploy.md" | sed "s/tidemark-VERSION-linux-x86_64/$OLD/g"
}

operator() { on operator "$(block sh 3 | head -n 1); $1"; }
play() { on operator "$PLAY $*" >"$LAB/play.log" 2>&1 || fail "$(tail -n 40 "$LAB/play.log")"; }

# Arguments: a part of the expected message, and those of the playbook.
refused() {
    if on operator "$PLAY ${*:2}" >"$LAB/play.log" 2>&1; then fail "not refused: $1"; fi
    grep -q -- "$1" "$LAB/play.log" || fail "expected '$1': $(tail -n 40 "$LAB/play.log")"
}

changes_nothing() {
    play
    if grep -E 'changed=[1-9]' "$LAB/play.log"; then fail "$(grep -B 3 '^changed' "$LAB/play.log")"; fi
}

# Prints what tells the present run of a unit from any other. Arguments: the unit, and hosts.
runs() { for host in "${@:2}"; do on "$host" "systemctl show --value --property InvocationID $1"; done; }

start_hosts() {
    local host hosts=(operator "${NODES[@]}" east-4 tools-1)
    create_network "$2" "${hosts[@]}"
    for host in "${hosts[@]}"; do boot "$host"; done
    for host in "${hosts[@]}"; do eventually on "$host" true || fail "$host: $(<"$LAB/$host/log")"; done
    HOME_DIR=$LAB/operator/root/home/admin
    cp "$1" "$HOME_DIR"
    # All hosts share a few cores.
    printf "[defaults]\ntimeout = 120\n" >"$HOME_DIR/.ansible.cfg"
    OLD=$(basename "$1" .tar.gz)
}

install_two_regions() {
    local began=$SECONDS
    on operator "$(block sh 1; block sh 2)" >"$LAB/play.log" 2>&1 || fail "$(tail -n 40 "$LAB/play.log")"
    say "from the archive to two secure regions: $((SECONDS - began)) s"
    on operator "$(block sh 3)" | grep 21.5 >/dev/null
    operator '{ tidemark --address west-1:7311 --cluster prod --ca credentials/ca.crt table list 2>&1 || :; } |
            grep CREDENTIALS_MISSING
        { tidemark --profile west --token-file credentials/tokens/ingest.token table create t --family m 2>&1 || :; } |
            grep ACCESS_DENIED
        tidemark --profile east token list | grep "\"expires\":\"2"' >/dev/null
    changes_nothing
    say "a second run changes nothing"
    sed -i s/ttl=30d/ttl=20d/ "$HOME_DIR/inventory.yml"
    refused 'does not match'
    sed -i s/ttl=20d/ttl=30d/ "$HOME_DIR/inventory.yml"
    say "a table that differs from the inventory is reported"
}

start_broker() {
    local java=(java -Xmx512m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -cp "$TIDEMARK_TEST_KAFKA/*")
    mkdir "$LAB/kafka"
    sed "s/{ip}/$OWN_IP/g; s/,SASL_SSL:[^,]*//; /^ssl/,\$d; s/topics.enable=false/topics.enable=true/
        s|^log.dirs=.*|log.dirs=$LAB/kafka/data|" "$HERE/../tests/all/kafka/broker.properties" >"$LAB/kafka/settings"
    "${java[@]}" kafka.tools.StorageTool format --config "$LAB/kafka/settings" --cluster-id AAAAAAAAAAAAAAAAAAAAAQ \
        &>"$LAB/kafka/log"
    "${java[@]}" kafka.Kafka "$LAB/kafka/settings" &>"$LAB/kafka/log" &
    eventually on operator 'for topic in readings{,-rejected}; do
        kcat -b kafka-1.example.com -L -t $topic | grep "with 1 partitions"; done'
}

# Sends a reading through Kafka, and reads it through SQL. The HBase gateway is ready only if its token is accepted.
use_services() {
    on operator "echo '{\"device\": \"$1\", \"time\": \"$(date -u +%FT%TZ)\", \"bar\": 4.25}' |
        kcat -b kafka-1.example.com -P -t readings"
    eventually operator "tidemark --profile west get telemetry $1 | grep 4.25"
    on operator "PGPASSWORD=\$(<credentials/tokens/ingest.token) \
        psql -Atc \"SELECT bar FROM telemetry.m WHERE row = '$1'\" \
        'host=tools-1.example.com port=7432 sslmode=verify-full sslrootcert=credentials/gateways/ca.crt'" |
        grep -qx 4.25
    on operator 'openssl s_client -connect tools-1.example.com:16020 -verify_hostname tools-1.example.com \
        -verify_return_error -CAfile credentials/gateways/ca.crt -cert credentials/gateways/client-billing.crt \
        -key credentials/gateways/client-billing.key' &>/dev/null
    on tools-1 'curl -fsS localhost:16030/readyz
        for task in backup prune verify; do sudo systemctl start tidemark-job@$task; done' >/dev/null
}

add_a_node_and_services() {
    local before
    before=$(runs tidemarkd "${NODES[@]}")
    start_broker
    # The new node's host also runs a gateway.
    sed -i '/east-3/a\    east-4.example.com: {tidemark_zone: a, tidemark_services: {sql: }}' "$HOME_DIR/inventory.yml"
    { block yaml 1; block yaml 2 | sed 's/^/        /'; } >>"$HOME_DIR/inventory.yml"
    sed -i 's|az://lake/|/var/lib/tidemark-archive/|; s/{{ lake_connection_string }}//' "$HOME_DIR/inventory.yml"
    operator 'tidemark --profile east table alter telemetry --changes 6h' >/dev/null
    play
    [[ $(operator 'tidemark --profile east node list' | wc -l) == 4 ]] || fail "east-4 has not joined"
    use_services pump-1
    on tools-1 'systemctl is-active tidemark-job@{backup,prune,verify,verify-full}.timer
        systemctl is-active tidemark-archive-maintain@telemetry.timer
        sudo systemctl start tidemark-archive-maintain@telemetry
        sudo tidemark backup list --from /var/lib/tidemark-job/backups | grep complete
        for unit in kafka@readings archive@telemetry hbase sql; do
            [[ $(stat -c %U /proc/$(systemctl show -P MainPID tidemark-$unit)) == tidemark-${unit%@*} ]]
        done
        sudo -u tidemark-job test -r /etc/tidemark-job/token
        ! sudo -u tidemark-sql test -r /etc/tidemark-job/token' >/dev/null
    on east-4 'sudo -u tidemark test -r /etc/tidemark/node.key; ! sudo -u tidemark-sql test -r /etc/tidemark/node.key'
    changes_nothing
    [[ $(runs tidemarkd "${NODES[@]}") == "$before" ]] || fail "a new node has restarted the others"
    NODES+=(east-4)
    say "a node has joined, and each service works as its own user"
}

renew_credentials() {
    local before old_tokens token
    before=$(runs tidemarkd "${NODES[@]}"; runs tidemark-kafka@readings tools-1)
    old_tokens=$(operator 'tidemark --profile east token list' | cut -d '"' -f 4)
    # The records then say that everything expires in 20 days.
    sed -i -E "s/(\"expires\": )[0-9]+/\1$((EPOCHSECONDS + 20 * 86400))/" "$HOME_DIR"/credentials/{.,*/}/*.json
    cp "$HOME_DIR/credentials/node-west-2.example.com.crt" "$LAB/old.crt"
    play
    if cmp -s "$LAB/old.crt" "$LAB/west-2/root/etc/tidemark/node.crt"; then fail "the certificate is the old one"; fi
    eventually on west-2 'sudo journalctl -u tidemarkd | grep "reloaded the TLS files"'
    for token in $old_tokens; do operator "tidemark --profile east token revoke $token --yes" 2>/dev/null; done
    use_services pump-2
    [[ $(runs tidemarkd "${NODES[@]}"; runs tidemark-kafka@readings tools-1) == "$before" ]] || fail "restarted"
    say "certificates and tokens are renewed without a restart"
}

# Packs the same programs as another release. A debug build then has a newer cluster version.
pack_next_release() {
    on operator "cp -al $OLD next; cd next; mv bin/tidemarkd bin/server; rm share/doc/tidemark/SHA256SUMS
        printf '#!/bin/sh\nTEST_NEXT_RELEASE=1 exec \"\$(dirname \"\$(realpath \"\$0\")\")/server\" \"\$@\"\n' \
            >bin/tidemarkd
        chmod 755 bin/tidemarkd; sha256sum bin/tidemarkd >share/doc/tidemark/SHA256SUMS
        cd ..; tar -c next | gzip -1 >next.tar.gz"
}

select_release() { on operator "ln -sfn $1/share/doc/tidemark/server/deploy/ansible playbook"; }

# Writes rows one by one until the file `stop` exists, and prints the exit code of each write.
write_rows() {
    operator "until [[ -e stop ]]; do
        tidemark --profile $1 --token-file credentials/tokens/ingest.token put telemetry upgrade-$1-\$((++n)) m:q=1 \
            >/dev/null && echo 0 || echo \$?
    done" >"$LAB/$1.writes"
}

upgrade() {
    local before region writers=() written failed
    pack_next_release
    select_release next
    before=$(runs tidemarkd "${NODES[@]}")
    on west-1 'sudo systemctl kill --signal STOP tidemarkd'
    refused 'is not healthy' --limit west-3.example.com -e tidemark_wait_seconds=5
    on west-1 'sudo systemctl kill --signal CONT tidemarkd'
    ip -n operator rule add ipproto tcp dport 7311 prohibit
    refused 'cluster health' --limit west-3.example.com -e tidemark_wait_seconds=5
    ip -n operator rule delete ipproto tcp dport 7311 prohibit
    [[ $(runs tidemarkd "${NODES[@]}") == "$before" ]] || fail "a node was restarted without a successful check"
    say "no restart while a node is frozen, or the check cannot connect"

    for region in east west; do write_rows "$region" & writers+=($!); done
    play
    touch "$HOME_DIR/stop"
    wait "${writers[@]}"
    if runs tidemarkd "${NODES[@]}" | grep -Fx "$before"; then fail "a node was not restarted"; fi
    written=$(cat "$LAB"/*.writes | wc -l)
    failed=$(cat "$LAB"/*.writes | grep -cvx 0 || :)
    say "rolling upgrade: $failed of $written writes failed"
    ((written > 0 && failed == 0)) || fail "writes have failed"
    for region in east west; do operator "tidemark --profile $region replication wait telemetry" &>/dev/null; done
    for region in east west; do
        (($(operator "tidemark --profile $region scan telemetry --prefix upgrade-" | wc -l) == written)) ||
            fail "$region lacks rows"
    done
}

roll_back_and_finalize() {
    if grep -q 'is not finalized' "$LAB/play.log"; then
        on tools-1 "readlink /usr/local/bin/tidemark-kafka | grep -q $OLD"
    else
        say "SKIPPED: only a debug build has something to finalize"
    fi
    select_release "$OLD"
    play --limit west-3.example.com
    on west-3 "readlink /usr/local/bin/tidemarkd | grep -q $OLD"
    select_release next
    play -e tidemark_finalize=true
    operator 'for region in east west; do tidemark --profile $region cluster finalize; done' 2>/dev/null
    on tools-1 'readlink /usr/local/bin/tidemark-kafka | grep -q /next-'
    use_services pump-3
    say "a node has rolled back, and the regions are finalized"
}

lose_credentials_and_a_region() {
    local host before
    on operator 'mv credentials kept'
    refused 'is missing, or is not the CA'
    operator 'test ! -e credentials; tidemark cert ca --cluster prod --dir credentials' &>/dev/null
    refused 'is missing, or is not the CA'
    on operator 'rm -r credentials; mv kept credentials'
    for host in west-{1,2,3}; do on "$host" 'sudo systemctl stop tidemarkd'; done
    play --limit west
    for host in west-{1,2,3}; do on "$host" 'sudo systemctl stop tidemarkd; sudo rm -r /var/lib/tidemark'; done
    refused 'has run before'
    play -e tidemark_rebuild=west
    operator 'tidemark --profile east --region-addresses west-1.example.com:7311 dr failback --all --yes' >/dev/null
    operator 'tidemark --profile west get telemetry device-17' | grep 21.5 >/dev/null
    # The first run after the failback records west's grants again, and replaces the tokens that were lost with west.
    before=$(runs tidemarkd "${NODES[@]}")
    play
    [[ $(runs tidemarkd "${NODES[@]}") == "$before" ]] || fail "the run after the failback has restarted a node"
    changes_nothing
    say "a lost CA and empty disks are refused, and a region is rebuilt on request"
}

main() {
    trap 'echo "FAILED in ${FUNCNAME[0]}, line $LINENO" >&2' ERR
    set -E
    start_hosts "$@"
    install_two_regions
    add_a_node_and_services
    renew_credentials
    upgrade
    roll_back_and_finalize
    lose_credentials_and_a_region
}

if [[ ${BASH_SOURCE[0]} != "$0" ]]; then
    return
elif (($$ == 1)); then
    main "$@"
else
    build_image "$2"
    isolate bash "$0" "$@"
fi
