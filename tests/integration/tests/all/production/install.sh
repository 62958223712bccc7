# Sets up two regions without Ansible, from the sample settings and the unit.

tidemark cert ca --cluster prod --dir certs
tidemark cert admin alice --dir certs

install_node() {
    local node=$1 region=${1%-*} host=$1.example.com
    tidemark cert node --region "$region" --host "$host" --name "$node" --dir certs
    ssh "$host" cp -a "$PWD"/dist/bin/* /usr/local/bin
    ssh "$host" useradd --system --user-group tidemark
    ssh "$host" install -D /dev/stdin /etc/tidemark/ca.crt <certs/ca.crt
    ssh "$host" install /dev/stdin /etc/tidemark/node.crt <"certs/$node.crt"
    ssh "$host" install -m 600 /dev/stdin /etc/tidemark/node.key <"certs/$node.key"
    ssh "$host" install -D /dev/stdin /etc/systemd/system/tidemarkd.service <server/deploy/systemd/tidemarkd.service
    sed -E "/^(zone|advertise)/s/east-1/$node/; s/east-/$region-/; /^\[region\]/{n;s/1/$2/}" \
        server/deploy/systemd/tidemark.toml | ssh "$host" install /dev/stdin /etc/tidemark.toml
    echo INIT=--init | ssh "$host" install -m 644 /dev/stdin /run/tidemarkd.init
    ssh "$host" systemctl enable --now tidemarkd
}
for node in east-{1,2,3}; do install_node "$node" 1; done
for node in west-{1,2,3}; do install_node "$node" 2; done

addresses() { echo "$1-1.example.com:7311,$1-2.example.com:7311,$1-3.example.com:7311"; }
profile() {
    tidemark profile set "$1" --offline --address "$(addresses "$2")" --cluster prod --expect-region "$2" \
        --ca certs/ca.crt "${@:3}"
}
for region in east west; do
    profile $region $region --cert certs/admin-alice.crt --key certs/admin-alice.key
    tidemark --profile $region cluster health --wait 5m
done

tidemark --profile east access grant replicate --to region:west --table telemetry
tidemark --profile west access grant replicate --to region:east --table telemetry
tidemark --profile east peer add west --region-id 2 --addresses "$(addresses west)"
tidemark --profile west peer add east --region-id 1 --addresses "$(addresses east)"
tidemark --profile east table create telemetry --if-not-exists --family m:type=float64,ttl=90d
tidemark --profile east replication enable telemetry --peer west

(umask 077 && tidemark --profile east token create ingest --grant read:telemetry --grant write:telemetry >ingest.token)
for region in east west; do profile ingest-$region $region --token-file ingest.token; done
tidemark --profile ingest-east put telemetry device-17 m:temperature=21.5
until tidemark --profile ingest-west get telemetry device-17 | grep temperature; do sleep 1; done
