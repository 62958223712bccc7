//! A stand-in for Kubernetes. It runs the rendered StatefulSet's command with its environment and volumes, each pod on
//! a new host with a new address. The API is a directory of objects that `api.py` serves.

use super::object;
use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;
use tidemark_harness::lan::{Host, Lan};
use tidemark_harness::ready::wait_for;
use tidemark_harness::world::binary;

/// Detects hangs, and must not assert speed.
const TIMEOUT: Duration = Duration::from_secs(240);
const API_IP: &str = "10.0.0.1";
const API_SERVER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/all/helm/api.py");
const ZONES: [&str; 3] = ["zone-a", "zone-b", "zone-c"];
/// The pod that runs the test's commands, and to which the client Service leads. It is never stopped.
const STABLE_POD: usize = 1;

pub struct Kubernetes {
    pods: BTreeMap<usize, Host>,
    _api: Host,
    lan: Lan,
    statefulset: Value,
    starts: u32,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}

impl Kubernetes {
    pub async fn start(mut lan: Lan, objects: &[Value]) -> Result<Kubernetes> {
        let dir = lan.dir().to_owned();
        fs::create_dir(dir.join("config"))?;
        for (name, content) in object(objects, "ConfigMap")["data"].as_object().context("no data")? {
            fs::write(dir.join("config").join(name), text(content))?;
        }
        let api = lan.add_host(API_IP).await?;
        let (cli, launcher) = (binary("tidemark")?, api.launcher());
        let setup = format!(
            "cd {dir:?}; mkdir api tls
            {cli:?} cert ca --cluster kubernetes --dir account
            {cli:?} cert node --region api --host {API_IP} --dir account
            echo secret >account/token
            {cli:?} cert ca --cluster tidemark --dir certs
            {cli:?} cert node --region east --name tls --dir certs
            install -m 440 certs/ca.crt certs/tls.crt certs/tls.key tls
            {launcher} env -C {dir:?}/api python3 {API_SERVER:?} ../account/node-api.crt ../account/node-api.key \
                >api.log 2>&1 &
            until (: </dev/tcp/{API_IP}/443) 2>/dev/null; do sleep 0.1; done"
        );
        api.run(&setup).await?;
        let cluster = Kubernetes {
            pods: BTreeMap::new(),
            _api: api,
            lan,
            statefulset: object(objects, "StatefulSet").clone(),
            starts: 0,
        };
        for zone in ZONES {
            let node = json!({"metadata": {"labels": {"topology.kubernetes.io/zone": zone}}});
            cluster.publish(&format!("api/v1/nodes/host-in-{zone}"), &node)?;
        }
        for map in objects.iter().filter(|object| object["kind"] == "ConfigMap") {
            let name = text(&map["metadata"]["name"]);
            cluster.publish(&format!("api/v1/namespaces/db/configmaps/{name}"), map)?;
        }
        Ok(cluster)
    }

    fn publish(&self, path: &str, object: &Value) -> Result<()> {
        let (path, body) = (self.lan.dir().join("api").join(path), object.to_string());
        fs::create_dir_all(path.parent().context("no parent")?)?;
        let draft = path.with_extension("new");
        fs::write(&draft, body)?;
        Ok(fs::rename(draft, path)?)
    }

    pub fn set_replicas(&mut self, replicas: u32) -> Result<()> {
        self.statefulset["spec"]["replicas"] = replicas.into();
        self.publish("apis/apps/v1/namespaces/db/statefulsets/tidemark", &self.statefulset)
    }

    /// Makes the API fail with this status, or answer again.
    pub fn refuse(&self, status: Option<u16>) -> Result<()> {
        match status {
            Some(status) => self.publish("refusal", &status.into()),
            None => Ok(fs::remove_file(self.lan.dir().join("api/refusal"))?),
        }
    }

    pub fn volume(&self, ordinal: usize) -> PathBuf {
        self.lan.dir().join(format!("volume-{ordinal}"))
    }

    fn log(&self, ordinal: usize) -> PathBuf {
        self.lan.dir().join(format!("pod-{ordinal}.log"))
    }

    fn container(&self) -> &Value {
        &self.statefulset["spec"]["template"]["spec"]["containers"][0]
    }

    /// The container's environment, as shell commands.
    fn environment(&self, ordinal: usize) -> Result<String> {
        let pod = format!("tidemark-{ordinal}");
        let mut script = format!("export KUBERNETES_SERVICE_HOST={API_IP} KUBERNETES_SERVICE_PORT=443\n");
        for variable in self.container()["env"].as_array().context("no env")? {
            let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                None => text(&variable["value"]).replace("$(POD_NAME)", &pod),
                Some("metadata.name") => pod.clone(),
                Some("metadata.namespace") => "db".to_owned(),
                Some("spec.nodeName") => format!("host-in-{}", ZONES[ordinal % ZONES.len()]),
                Some(field) => bail!("unknown field {field}"),
            };
            script += &format!("export {}='{value}'\n", text(&variable["name"]));
        }
        Ok(script)
    }

    pub async fn start_pod(&mut self, ordinal: usize) -> Result<()> {
        self.starts += 1;
        let ip = format!("10.0.1.{}", self.starts);
        let host = self.lan.add_host(&ip).await?;
        let service = text(&self.statefulset["spec"]["serviceName"]);
        let name = format!("tidemark-{ordinal}.{service}.db.svc.cluster.local");
        self.lan.set_name(&name, Some(&ip))?;
        if ordinal == STABLE_POD {
            self.lan.set_name("tidemark.db.svc.cluster.local", Some(&ip))?;
        }
        let dir = self.lan.dir();
        let mut mounts = Vec::new();
        for mount in self.container()["volumeMounts"].as_array().context("no mounts")? {
            let source = match text(&mount["name"]) {
                "data" => self.volume(ordinal),
                name => dir.join(name),
            };
            mounts.push((source, text(&mount["mountPath"])));
        }
        let mut script = self.environment(ordinal)?;
        for (source, target) in mounts {
            script += &format!("mkdir -p {source:?} {target}; mount --bind {source:?} {target}\n");
        }
        let command = self.container()["command"].as_array().context("no command")?;
        let command = command.iter().map(text).collect::<Vec<_>>().join(" ");
        let (server, cli, launcher, log) = (
            binary("tidemarkd")?,
            binary("tidemark")?,
            host.launcher(),
            self.log(ordinal),
        );
        script += &format!(
            "ln -sf {server:?} {cli:?} /usr/local/bin
            {launcher} bash -c '{command} & echo $! >/run/pid; wait $!; echo $? >/run/status' >{log:?} 2>&1 &"
        );
        host.run(&script).await?;
        self.pods.insert(ordinal, host);
        Ok(())
    }

    /// Repeats a script in a pod until it succeeds.
    pub async fn until(&self, script: &str) -> Result<()> {
        let line = format!("{}{script}", self.environment(STABLE_POD)?);
        let attempt = || async { self.pods[&STABLE_POD].run(&line).await.map(|_| Some(())) };
        wait_for(script, TIMEOUT, attempt).await
    }

    /// Runs the pod's readiness probe until its response contains `fragment`.
    pub async fn wait_for_probe(&self, ordinal: usize, fragment: &str) -> Result<()> {
        let path = text(&self.container()["readinessProbe"]["httpGet"]["path"]);
        let probe = format!("curl -sk --noproxy '*' -w 'status %{{http_code}}' 'https://localhost:7312{path}'");
        wait_for(fragment, TIMEOUT, || async {
            let response = self.pods[&ordinal].run(&probe).await?;
            ensure!(response.contains(fragment), "{response}");
            Ok(Some(()))
        })
        .await
    }

    /// Sends SIGTERM to the pod's main process.
    pub async fn terminate(&self, ordinal: usize) -> Result<()> {
        let pod = &self.pods[&ordinal];
        let script = format!("{} bash -c 'kill $(</run/pid)'", pod.launcher());
        pod.run(&script).await.map(drop)
    }

    /// Waits until the pod's main process has exited successfully, and removes the pod.
    pub async fn wait_for_exit(&mut self, ordinal: usize) -> Result<()> {
        self.wait_for_status(ordinal, "0").await
    }

    pub async fn wait_for_status(&mut self, ordinal: usize, expected: &str) -> Result<()> {
        let read = || async { self.pods[&ordinal].run("grep . /run/status").await.map(Some) };
        let status = wait_for("the pod to exit", TIMEOUT, read).await?;
        ensure!(status.trim() == expected, "pod {ordinal} exited with {status}");
        self.kill_pod(ordinal);
        Ok(())
    }

    pub async fn delete_pod(&mut self, ordinal: usize) -> Result<()> {
        self.terminate(ordinal).await?;
        self.wait_for_exit(ordinal).await
    }

    pub fn kill_pod(&mut self, ordinal: usize) {
        self.pods.remove(&ordinal);
    }

    pub async fn wait_for_log(&self, ordinal: usize, fragment: &str) -> Result<()> {
        let find = || async { Ok(fs::read_to_string(self.log(ordinal))?.contains(fragment).then_some(())) };
        wait_for(fragment, TIMEOUT, find).await
    }

    /// The end of each running pod's log.
    pub fn logs(&self) -> String {
        let tail = |ordinal: &usize| {
            let log = fs::read_to_string(self.log(*ordinal)).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            format!(
                "pod {ordinal}:\n{}\n",
                lines[lines.len().saturating_sub(15)..].join("\n")
            )
        };
        self.pods.keys().map(tail).collect()
    }
}
