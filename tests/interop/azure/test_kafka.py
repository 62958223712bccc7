"""`tidemark-kafka` with OAuth, against a real broker that checks the scope and the expiry of unsigned tokens."""

import os
import subprocess
import uuid

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from conftest import BIN_DIR, CLIENT, LIMIT, SECRET, TENANT, cli, free_address, running, wait_for

SETTINGS = """
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@{controller}
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://{plain},SASL_SSL://{secure},CONTROLLER://{controller}
advertised.listeners=PLAINTEXT://{plain},SASL_SSL://{secure}
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT
log.dirs=data
offsets.topic.num.partitions=1
offsets.topic.replication.factor=1
group.initial.rebalance.delay.ms=0
ssl.keystore.type=PEM
ssl.keystore.location=broker.pem
sasl.enabled.mechanisms=OAUTHBEARER
# With this, a connection ends when its token expires, unless the client presents a new one.
connections.max.reauth.ms=3600000
listener.name.sasl_ssl.oauthbearer.sasl.jaas.config=\\
  org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required \\
  unsecuredLoginStringClaim_sub="broker" unsecuredValidatorRequiredScope="kafka";
"""


@pytest.fixture(scope="module")
def broker(certificate, tmp_path_factory):
    """The addresses of its listeners."""
    directory = tmp_path_factory.mktemp("broker")
    addresses = {name: free_address("127.0.0.1") for name in ("plain", "secure", "controller")}
    (directory / "settings").write_text(SETTINGS.format(**addresses))
    (directory / "broker.pem").write_text(certificate[1].read_text() + certificate[0].read_text())
    java = ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-cp", os.environ["TIDEMARK_TEST_KAFKA"] + "/*"]
    format = ["kafka.tools.StorageTool", "format", "--config", "settings", "--cluster-id", "A" * 21 + "g"]
    subprocess.run([*java, *format], cwd=directory, check=True, timeout=LIMIT)
    with running([*java, "kafka.Kafka", "settings"], directory / "log", cwd=directory):
        wait_for("the broker", lambda: "Kafka Server started" in (directory / "log").read_text())
        yield addresses


class Pipeline:
    """A topic, a dead-letter topic and a table."""

    def __init__(self, broker, node, issuer, directory):
        self.name, self.node, self.issuer, self.log = f"t{uuid.uuid4().hex[:8]}", node, issuer, directory / "log"
        self.producer, self.sent = Producer({"bootstrap.servers": broker["plain"]}), 0
        admin = AdminClient({"bootstrap.servers": broker["plain"]})
        for created in admin.create_topics([NewTopic(self.name, 2), NewTopic(f"{self.name}-dead", 1)]).values():
            created.result(LIMIT)
        cli(node, "table", "create", self.name, "--family", "m:type=float64")
        flags = f"""--brokers {broker["secure"]} --topic {self.name} --group {self.name} --table {self.name}
            --address {node.address} --row {{device}} --record-time --commit local
            --dead-letter-topic {self.name}-dead
            -X security.protocol=SASL_SSL -X ssl.ca.location={issuer.variables["SSL_CERT_FILE"]}
            -X sasl.mechanism=OAUTHBEARER -X sasl.oauthbearer.scope=kafka"""
        self.command = [BIN_DIR / "tidemark-kafka", *flags.split()]

    def send(self, value=None):
        self.sent += value is None
        self.producer.produce(self.name, value or f'{{"device": "d{self.sent}", "v": 1}}')
        assert self.producer.flush(LIMIT) == 0

    def send_and_wait(self):
        self.send()
        wait_for("the reading", lambda: f'"d{self.sent}"' in cli(self.node, "scan", self.name))

    def wait_log(self, text):
        wait_for(f"{text!r} in the log", lambda: text in self.log.read_text())


@pytest.fixture
def pipeline(broker, node, issuer, tmp_path):
    return Pipeline(broker, node, issuer, tmp_path)


def test_workload_identity_outlasts_tokens_a_rotation_and_an_outage_of_the_issuer(pipeline, issuer):
    issuer.lifetime = 6
    with running(pipeline.command, pipeline.log, env=issuer.variables):
        pipeline.send_and_wait()
        issuer.file.write_text("assertion-2")
        later = issuer.granted + 3
        wait_for("the first tokens to expire", lambda: issuer.granted >= later)
        pipeline.send("malformed")
        pipeline.wait_log("dead letter 1 has gone")
        pipeline.send_and_wait()
        assert "starting again" not in pipeline.log.read_text()

        issuer.is_down = True
        pipeline.wait_log("503 Service Unavailable")
        pipeline.wait_log("invalid_token")
        issuer.is_down = False
        pipeline.send_and_wait()
    assert "assertion-" not in pipeline.log.read_text()


def test_a_client_secret_is_used_and_never_logged(pipeline, issuer):
    def command(secret, *more):
        url = f"{issuer.url}/{TENANT}/oauth2/v2.0/token"
        properties = ["method=oidc", f"token.endpoint.url={url}", f"client.id={CLIENT}", f"client.secret={secret}"]
        return [*pipeline.command, *(f"-Xsasl.oauthbearer.{it}" for it in [*properties, *more]), "-Xdebug=all"]

    env = {"SSL_CERT_FILE": issuer.variables["SSL_CERT_FILE"]}
    for arguments, expected in [(["wrong-horse"], "invalid_client"), ([SECRET, "scope=other"], "insufficient_scope")]:
        with running(command(*arguments), pipeline.log, env=env):
            pipeline.wait_log(expected)
        assert "-horse" not in pipeline.log.read_text()
    pipeline.send()
    preview = subprocess.run([*command(SECRET), "--dry-run"], env=env, capture_output=True, text=True, timeout=LIMIT)
    assert preview.returncode == 0 and '"d1"' in preview.stdout, preview.stderr[-2000:]
    with running(command(SECRET), pipeline.log, env=env):
        pipeline.send_and_wait()
    assert SECRET not in pipeline.log.read_text() + preview.stderr
