//! Lints and renders the chart, and runs its pods' scripts against real nodes and a stand-in for Kubernetes.
//! `tests/kubernetes` installs it on real control planes.

mod kubernetes;

use anyhow::{Context, Result, ensure};
use kubernetes::Kubernetes;
use serde_json::Value;
use std::fs;
use std::process::Command;
use tidemark_harness::lan::Lan;
use tidemark_harness::skip;

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../server/deploy/helm/tidemark");
const ALL_OPTIONS: &str = "peerService.enabled=true,serviceMonitor.enabled=true,serviceMonitor.tokenSecretName=t,\
    tls.certManager.enabled=true,tls.certManager.issuerRef.name=ca,nodeSelector.disk=ssd,storage.className=fast,\
    jobs.backup.enabled=true,jobs.prune.enabled=true,jobs.verify.enabled=true,jobs.backup.tables={a,b},\
    jobs.location=s3://backups,jobs.tokenSecretName=t";
const ALL_GATEWAYS: &str = "sql.enabled=true,sql.tlsSecretName=t,hbase.enabled=true,hbase.insecure=true,\
    hbase.tokenSecretName=t,kafka.a.brokers=b:1,kafka.a.topics={t},kafka.a.group=g,kafka.a.table=t,\
    kafka.a.tokenSecretName=t,archive.a.table=t,archive.a.location=az://lake/t,archive.a.tokenSecretName=t";

fn helm(arguments: &[&str]) -> Result<String> {
    let output = Command::new("helm")
        .args(arguments)
        .output()
        .context("cannot run helm")?;
    let stdout = String::from_utf8(output.stdout)?;
    ensure!(
        output.status.success(),
        "{stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(stdout)
}

/// The objects of the release `tidemark` in the namespace `db`. A second chart converts them from YAML to JSON.
fn render(values: &str) -> Result<Vec<Value>> {
    let yaml = helm(&["template", "tidemark", CHART, "--namespace", "db", "--set", values])?;
    let converter = tempfile::tempdir()?;
    let dir = converter.path();
    fs::create_dir(dir.join("templates"))?;
    fs::write(dir.join("Chart.yaml"), "{apiVersion: v2, name: json, version: 1.0.0}")?;
    fs::write(dir.join("input"), yaml)?;
    let template = r#"{{ range splitList "\n---\n" (.Files.Get "input") }}
# {{ fromYaml . | toJson }}{{ end }}"#;
    fs::write(dir.join("templates/json.yaml"), template)?;
    let output = helm(&["template", &dir.to_string_lossy()])?;
    let objects = output.lines().filter(|line| line.starts_with("# {"));
    objects.map(|line| Ok(serde_json::from_str(&line[2..])?)).collect()
}

fn object<'a>(objects: &'a [Value], kind: &str) -> &'a Value {
    let found = objects.iter().find(|object| object["kind"] == kind);
    found.unwrap_or_else(|| panic!("no {kind} in {objects:?}"))
}

#[test]
fn the_chart_passes_lint_and_rejects_bad_values() {
    helm(&["lint", "--strict", CHART]).unwrap();
    helm(&["lint", "--strict", CHART, "--set", ALL_OPTIONS]).unwrap();
    for (values, named) in [
        ("replicas=2", "replicas"),
        ("region.id=0", "region"),
        ("replica=6", "replica"),
        ("serviceMonitor.enabled=true", "tokenSecretName"),
        ("tls.certManager.enabled=true", "issuerRef"),
        ("jobs.prune.enabled=true", "jobs.location"),
        ("jobs.verify.enabled=true", "jobs.tokenSecretName"),
        ("jobs.location=file:///backups", "location"),
        ("kafka.a.brokers=b:1", "topics"),
        ("nodes.podLabel.a=b", "podLabel"),
        ("sql.enabled=true", "sql.tlsSecretName"),
        ("hbase.enabled=true", "hbase.tlsSecretName"),
        ("hbase.enabled=true,hbase.insecure=true", "hbase.tokenSecretName"),
    ] {
        let error = render(values).unwrap_err().to_string();
        assert!(error.contains(named), "{values}: {error}");
    }
    let objects = render(&format!("{ALL_OPTIONS},cluster=prod,region.name=west")).unwrap();
    assert_eq!(
        object(&objects, "Certificate")["spec"]["uris"][0],
        "tidemark://prod/node/west"
    );
    assert_eq!(
        object(&objects, "Role")["rules"][0]["resourceNames"][0],
        object(&objects, "StatefulSet")["metadata"]["name"]
    );
}

#[test]
fn the_cron_jobs_have_the_names_that_the_alerts_expect_and_are_no_nodes() {
    let objects = render(ALL_OPTIONS).unwrap();
    let jobs: Vec<&Value> = objects.iter().filter(|object| object["kind"] == "CronJob").collect();
    let names: Vec<&Value> = jobs.iter().map(|job| &job["metadata"]["name"]).collect();
    assert_eq!(
        names,
        [
            "tidemark-backup",
            "tidemark-prune",
            "tidemark-verify",
            "tidemark-verify-full"
        ]
    );
    let monthly = &jobs[3]["spec"];
    let container = &monthly["jobTemplate"]["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(monthly["schedule"], "0 6 1 * *");
    assert_eq!(container["command"][2], "verify-full");
    assert_eq!(container["env"][2]["name"], "PROGRESS_URL");
    assert_eq!(container["env"][2]["value"], "s3://backups");
    let pod = &jobs[0]["spec"]["jobTemplate"]["spec"]["template"];
    assert_eq!(pod["spec"]["containers"][0]["env"][1]["value"], "a b");
    assert_ne!(
        pod["metadata"]["labels"],
        object(&objects, "Service")["spec"]["selector"]
    );
    assert!(object(&objects, "ConfigMap")["data"]["job.sh"].is_string());
}

#[test]
fn an_archive_is_maintained_with_the_account_of_its_archiver() {
    let archive = "archive.a.table=t,archive.a.location=az://lake/t,archive.a.tokenSecretName=t";
    let objects = render(&format!("{archive},archive.a.expireAfter=400d")).unwrap();
    let archiver = &object(&objects, "Deployment")["spec"]["template"];
    let job = object(&objects, "CronJob");
    let pod = &job["spec"]["jobTemplate"]["spec"]["template"];
    assert_eq!(job["metadata"]["name"], "tidemark-a-maintain");
    assert_eq!(pod["spec"]["containers"][0]["command"][2], "az://lake/t");
    assert_eq!(pod["spec"]["containers"][0]["args"][0], "--expire-after=400d");
    assert_eq!(
        pod["spec"]["serviceAccountName"],
        archiver["spec"]["serviceAccountName"]
    );
    assert_ne!(pod["metadata"]["labels"], archiver["metadata"]["labels"]);
    let objects = render(&format!("{archive},archive.a.maintenanceSchedule=")).unwrap();
    assert!(objects.iter().all(|object| object["kind"] != "CronJob"));
}

#[test]
fn the_gateways_are_no_nodes_and_lack_the_key_of_one() {
    for (name, kind, values, flag) in [
        ("sql", "Deployment", "sql.tlsSecretName=t", "--tls-cert="),
        (
            "hbase",
            "StatefulSet",
            "hbase.tlsSecretName=t,hbase.identitiesSecretName=i",
            "--identities=",
        ),
        (
            "hbase",
            "StatefulSet",
            "hbase.insecure=true,hbase.tokenSecretName=t",
            "--insecure",
        ),
    ] {
        let values = format!("{ALL_OPTIONS},{name}.enabled=true,{values}");
        let name = format!("tidemark-{name}");
        helm(&["lint", "--strict", CHART, "--set", &values]).unwrap();
        let mut objects = render(&values).unwrap();
        objects.retain(|object| object["metadata"]["name"] == name);
        let pod = &object(&objects, kind)["spec"]["template"];
        assert_eq!(pod["metadata"]["labels"]["app.kubernetes.io/name"], name);
        assert_eq!(
            pod["metadata"]["labels"],
            object(&objects, "Service")["spec"]["selector"]
        );
        assert!(pod["spec"]["containers"][0]["args"].to_string().contains(flag));
        let from_the_nodes = &pod["spec"]["volumes"][0]["secret"]["items"];
        assert_eq!(
            from_the_nodes,
            &serde_json::json!([{"key": "ca.crt", "path": "ca.crt"}])
        );
    }
}

#[test]
fn pod_values_reach_every_workload_and_its_own_section_adds_to_them() {
    let values = "podLabels.team=iot,extraEnv[0].name=ALL,sql.extraEnv[0].name=OWN,podSecurityContext.runAsUser=null";
    let objects = render(&format!("{ALL_OPTIONS},{ALL_GATEWAYS},{values}")).unwrap();
    let mut count = 0;
    for object in &objects {
        let job = object.pointer("/spec/jobTemplate").unwrap_or(object);
        let Some(pod) = job.pointer("/spec/template") else {
            continue;
        };
        count += 1;
        let (name, env) = (
            &object["metadata"]["name"],
            pod["spec"]["containers"][0]["env"].to_string(),
        );
        assert_eq!(pod["metadata"]["labels"]["team"], "iot", "{name}");
        assert!(pod["spec"]["securityContext"]["runAsUser"].is_null(), "{name}");
        assert!(env.contains("\"ALL\""), "{name}");
        assert_eq!(env.contains("\"OWN\""), name == "tidemark-sql", "{name}");
    }
    assert_eq!(count, 10);
}

#[test]
fn a_load_balancer_is_private_by_default() {
    let objects = render("peerService.enabled=true").unwrap();
    let balancer = objects.iter().find(|object| object["spec"]["type"] == "LoadBalancer");
    let balancer = balancer.unwrap();
    let annotations = &balancer["metadata"]["annotations"];
    assert_eq!(
        annotations["service.beta.kubernetes.io/azure-load-balancer-internal"],
        "true"
    );
    assert_eq!(balancer["spec"]["loadBalancerSourceRanges"][0], "10.0.0.0/8");
}

#[test]
fn a_leaving_pod_can_ask_kubernetes_until_its_grace_period_ends() {
    let objects = render("termination.gracePeriodSeconds=1000000").unwrap();
    let pod = &object(&objects, "StatefulSet")["spec"]["template"]["spec"];
    let token = &pod["volumes"][2]["projected"]["sources"][0]["serviceAccountToken"];
    assert!(token["expirationSeconds"].as_u64().unwrap() > 1_000_000 + 86_400);
    for kind in ["ServiceAccount", "Role", "RoleBinding"] {
        let annotations = &object(&objects, kind)["metadata"]["annotations"];
        assert_eq!(annotations["helm.sh/resource-policy"], "keep", "{kind}");
    }
}

#[test]
fn a_pool_that_the_nodes_may_not_use_is_no_zone() {
    let objects = render("replicas=6").unwrap();
    let pod = &object(&objects, "StatefulSet")["spec"]["template"]["spec"];
    assert_eq!(pod["topologySpreadConstraints"][0]["nodeTaintsPolicy"], "Honor");
}

#[test]
fn scaling_restarts_no_pod_but_a_new_setting_does() {
    let pod = |values| object(&render(values).unwrap(), "StatefulSet")["spec"]["template"].clone();
    assert_eq!(pod("replicas=3"), pod("replicas=9,bootstrap=false"));
    assert_ne!(pod("replicas=3"), pod("settings.limits.scans=9"));
}

#[tokio::test]
async fn pods_join_drain_and_recover_as_the_statefulset_changes() -> Result<()> {
    let Some(lan) = Lan::create().await? else {
        return skip("the pods of the Helm chart need root for namespaces");
    };
    let objects = render("settings.node.bootstrap_delay=2s,settings.limits.scans=64")?;
    let mut cluster = Kubernetes::start(lan, &objects).await?;
    let outcome = async {
        install(&mut cluster).await.context("install")?;
        restart(&mut cluster).await.context("restart")?;
        scale(&mut cluster).await.context("scale")?;
        lose_a_seed(&mut cluster).await.context("lost volume")?;
        shrink_too_far(&mut cluster).await.context("too few replicas")?;
        lose_all_volumes(&mut cluster).await.context("lost volumes")
    };
    let outcome = outcome.await;
    outcome.with_context(|| cluster.logs())
}

/// Waits until the region is healthy with these nodes, each given as `ID:ZONE`, and has all rows.
async fn expect_nodes(cluster: &Kubernetes, nodes: &str) -> Result<()> {
    let list = r#"tidemark node list | jq -r 'select(.state == "active" and .replicas > 0) | "\(.node):\(.zone)"'"#;
    cluster.until(&format!("[[ $({list} | xargs) == '{nodes}' ]]")).await?;
    cluster.until("tidemark cluster health").await?;
    cluster
        .until("[[ $(tidemark scan t --latest 1 | grep -c kept) == 4 ]]")
        .await
}

async fn install(cluster: &mut Kubernetes) -> Result<()> {
    cluster.set_replicas(3)?;
    for ordinal in 0..3 {
        cluster.start_pod(ordinal).await?;
    }
    cluster
        .until("tidemarkd config check | grep 'limits.scans  *64 '")
        .await?;
    cluster.until("[[ $(tidemark node list | grep -c live) == 3 ]]").await?;
    let create = "tidemark table create t --if-not-exists --family m --split-at b --split-at c --split-at d";
    cluster.until(create).await?;
    for row in ["a", "b", "c", "d"] {
        cluster.until(&format!("tidemark put t {row} m:q=kept")).await?;
    }
    expect_nodes(cluster, "1:zone-a 2:zone-b 3:zone-c").await
}

/// A restart waits for the pod before it, and drains nothing.
async fn restart(cluster: &mut Kubernetes) -> Result<()> {
    cluster.delete_pod(0).await?;
    cluster
        .until("(tidemark cluster health || true) | grep UNDER_REPLICATED")
        .await?;
    cluster.terminate(2).await?;
    cluster.wait_for_log(2, "postponing the restart").await?;
    cluster.start_pod(0).await?;
    cluster.wait_for_exit(2).await?;

    // A rollout must halt at a pod with a replica that cannot open.
    let tablet = cluster.volume(2).join("data/tablets/tablet-2");
    let lock = tablet
        .join(std::fs::read_to_string(tablet.join("CURRENT"))?.trim())
        .join("LOCK");
    std::fs::remove_file(&lock)?;
    std::fs::create_dir(&lock)?;
    cluster.start_pod(2).await?;
    cluster.wait_for_probe(2, "the replica on n3 has failed").await?;
    std::fs::remove_dir(&lock)?;
    cluster.wait_for_probe(2, "status 200").await?;
    expect_nodes(cluster, "1:zone-a 2:zone-b 3:zone-c").await
}

async fn scale(cluster: &mut Kubernetes) -> Result<()> {
    cluster.set_replicas(4)?;
    cluster.start_pod(3).await?;
    expect_nodes(cluster, "1:zone-a 2:zone-b 3:zone-c 4:zone-a").await?;
    // This pod could be drained, unlike those of a region of three.
    cluster.delete_pod(3).await?;
    cluster.start_pod(3).await?;
    expect_nodes(cluster, "1:zone-a 2:zone-b 3:zone-c 4:zone-a").await?;

    // INV-187
    cluster.set_replicas(3)?;
    cluster.refuse(Some(401))?;
    cluster.terminate(3).await?;
    cluster.wait_for_log(3, "serving until the Kubernetes API").await?;
    cluster.refuse(None)?;
    cluster.wait_for_exit(3).await?;
    ensure!(
        fs::read_dir(cluster.volume(3))?.count() == 0,
        "the pod left before its removal"
    );
    expect_nodes(cluster, "1:zone-a 2:zone-b 3:zone-c").await?;

    cluster.set_replicas(4)?;
    cluster.start_pod(3).await?;
    expect_nodes(cluster, "1:zone-a 2:zone-b 3:zone-c 5:zone-a").await?;
    // A node that is removed while its pod is down leaves its directory on the volume.
    cluster.kill_pod(3);
    cluster.until("tidemark node decommission 5 --yes").await?;
    cluster.start_pod(3).await?;
    expect_nodes(cluster, "1:zone-a 2:zone-b 3:zone-c 6:zone-a").await
}

async fn lose_a_seed(cluster: &mut Kubernetes) -> Result<()> {
    cluster.kill_pod(2);
    // Without this file, the volume looks like an old copy. Only the operator may give that up.
    fs::remove_file(cluster.volume(2).join("data/GENERATION"))?;
    cluster.start_pod(2).await?;
    cluster.wait_for_status(2, "3").await?;
    ensure!(cluster.volume(2).join("data/tablets/tablet-2").exists());

    fs::remove_dir_all(cluster.volume(2))?;
    cluster.start_pod(2).await?;
    cluster.until("tidemark node list | jq -se 'any(.node == 7)'").await?;
    cluster.until("tidemark node decommission 3 --yes").await?;
    expect_nodes(cluster, "1:zone-a 2:zone-b 6:zone-a 7:zone-c").await
}

async fn shrink_too_far(cluster: &mut Kubernetes) -> Result<()> {
    cluster.set_replicas(2)?;
    for ordinal in [2, 3] {
        cluster.terminate(ordinal).await?;
        cluster.wait_for_log(ordinal, "a region needs 3 nodes").await?;
    }
    // INV-187: the last answer still holds.
    for status in [401, 403] {
        cluster.refuse(Some(status))?;
        cluster.wait_for_log(3, &format!("returns {status}")).await?;
    }
    cluster.refuse(None)?;
    expect_nodes(cluster, "1:zone-a 2:zone-b 6:zone-a 7:zone-c").await?;
    cluster.set_replicas(0)?;
    for ordinal in [2, 3] {
        cluster.wait_for_exit(ordinal).await?;
        ensure!(cluster.volume(ordinal).join("data/identity.json").exists());
    }
    Ok(())
}

/// INV-171: the release still has `bootstrap=true`.
async fn lose_all_volumes(cluster: &mut Kubernetes) -> Result<()> {
    cluster.set_replicas(3)?;
    for ordinal in 0..3 {
        cluster.kill_pod(ordinal);
        fs::remove_dir_all(cluster.volume(ordinal))?;
    }
    for ordinal in 0..3 {
        cluster.start_pod(ordinal).await?;
    }
    for ordinal in 0..3 {
        cluster.wait_for_log(ordinal, "cannot join yet").await?;
    }
    Ok(())
}
