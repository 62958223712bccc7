//! Runs single-node Cassandra from Maven Central. The schema and the client are in `java/CassandraLoader.java`.

use super::{Store, StoreEnv, StoreInfo};
use crate::java_loader::{Loader, Program, jars};
use crate::load::Sender;
use crate::package::find_file;
use crate::process::{Process, disk_bytes, free_port};
use anyhow::{Context, Result};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

const SERVER: [&str; 3] = ["org.apache.cassandra", "cassandra-all", "5.0.6"];
const DRIVER: [&str; 3] = ["org.apache.cassandra", "java-driver-core", "4.18.1"];
/// Cassandra's own options for Java 17. The heap size is fixed, because the default (a quarter of RAM) would make
/// results depend on the machine. It is pre-touched, as in those options.
const JAVA_OPTIONS: &str = "-ea -Xms4g -Xmx4g -Xss256k -XX:+AlwaysPreTouch -XX:+UseTLAB -XX:+ResizeTLAB -XX:+UseNUMA \
    -XX:+PerfDisableSharedMem -XX:+UseG1GC -XX:+ParallelRefProcEnabled -XX:MaxTenuringThreshold=1 \
    -XX:G1HeapRegionSize=16m -XX:G1RSetUpdatingPauseTimePercent=5 -XX:MaxGCPauseMillis=300 \
    -XX:InitiatingHeapOccupancyPercent=70 -Djava.net.preferIPv4Stack=true -Djdk.attach.allowAttachSelf=true \
    -Dio.netty.tryReflectionSetAccessible=true -Dio.netty.allocator.useCacheForAllThreads=true \
    -Dio.netty.allocator.maxOrder=11";
/// JDK internals that Cassandra needs on Java 17, from the same option files.
const EXPORTS: &str = "java.base/jdk.internal.misc java.management.rmi/com.sun.jmx.remote.internal.rmi \
    java.rmi/sun.rmi.registry java.rmi/sun.rmi.server java.sql/java.sql java.base/java.lang.ref \
    jdk.unsupported/sun.misc jdk.compiler/com.sun.tools.javac.file jdk.attach/sun.tools.attach";
const OPENS: &str = "java.base/java.lang.module java.base/jdk.internal.loader java.base/jdk.internal.ref \
    java.base/jdk.internal.reflect java.base/jdk.internal.math java.base/jdk.internal.module \
    java.base/jdk.internal.util.jar jdk.management/com.sun.management.internal java.base/sun.nio.ch java.base/java.io \
    java.base/java.lang.reflect jdk.compiler/com.sun.tools.javac java.base/java.lang java.base/java.util";
/// Limits logging to INFO. Without a configuration it logs at DEBUG, which its stock one sends to a second file.
const LOGGING: &str = "<configuration><appender name=\"OUT\" class=\"ch.qos.logback.core.ConsoleAppender\"><encoder>\
    <pattern>%-5level [%thread] %date{ISO8601} %F:%L - %msg%n</pattern></encoder></appender>\
    <root level=\"INFO\"><appender-ref ref=\"OUT\"/></root></configuration>\n";
const READY_TIMEOUT: Duration = Duration::from_secs(180);

/// When the commit log is synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sync {
    /// The default: every ten seconds, after responding.
    Periodic,
    /// Before responding, with group commit.
    Batch,
}

pub(super) struct Cassandra {
    process: Process,
    loader: Loader,
    dir: PathBuf,
    sync: Sync,
    version: String,
}

struct Ports {
    cql: u16,
    nodes: u16,
    jmx: u16,
}

pub(super) fn start(env: &StoreEnv, sync: Sync) -> Result<Cassandra> {
    let [group, artifact, version] = SERVER;
    let server = env.packages.maven_library("cassandra", group, artifact, version)?;
    let [group, artifact, version] = DRIVER;
    let driver = env
        .packages
        .maven_library("cassandra-driver", group, artifact, version)?;
    let dir = env.dir.join("node");
    let conf = env.dir.join("conf");
    std::fs::create_dir_all(&conf)?;
    std::fs::create_dir_all(dir.join("tmp"))?;
    let ports = Ports {
        cql: free_port()?,
        nodes: free_port()?,
        jmx: free_port()?,
    };
    std::fs::write(conf.join("cassandra.yaml"), settings(&dir, &ports, sync))?;
    std::fs::write(conf.join("logback.xml"), LOGGING)?;
    let arguments = arguments(&server.dir, &conf, &dir, &ports)?;
    let mut process = Process::start(Path::new("java"), &arguments, &[], &env.dir.join("log"))?;
    // The CQL port is the last to open.
    process.wait_ready(READY_TIMEOUT, || TcpStream::connect(("127.0.0.1", ports.cql)).is_ok())?;
    let program = Program {
        class: "CassandraLoader",
        source: include_str!("../../java/CassandraLoader.java"),
        lib: &driver.dir,
        conf: &driver.dir,
        options: &[],
        arguments: &[ports.cql.to_string(), ports.jmx.to_string()],
    };
    let loader = Loader::start(&program, &env.dataset.metric_names(), &env.dir)?;
    Ok(Cassandra {
        process,
        loader,
        dir,
        sync,
        version: server.version,
    })
}

fn arguments(lib: &Path, conf: &Path, dir: &Path, ports: &Ports) -> Result<Vec<String>> {
    let mut arguments: Vec<String> = JAVA_OPTIONS.split_whitespace().map(str::to_owned).collect();
    for (flag, packages) in [("exports", EXPORTS), ("opens", OPENS)] {
        let packages = packages.split_whitespace();
        arguments.extend(packages.map(|package| format!("--add-{flag}={package}=ALL-UNNAMED")));
    }
    arguments.extend([
        format!("-javaagent:{}", find_file(lib, "jamm-0.4.0.jar")?.display()),
        format!("-Dcassandra.config=file://{}/cassandra.yaml", conf.display()),
        format!("-Dcassandra.storagedir={}", dir.display()),
        format!("-Dcassandra.jmx.local.port={}", ports.jmx),
        format!("-Dcassandra.logdir={}", dir.display()),
        format!("-Djava.io.tmpdir={}/tmp", dir.display()),
        "-Dcassandra-foreground=yes".to_owned(),
        "-cp".to_owned(),
        format!("{}:{}", conf.display(), jars(lib)),
        "org.apache.cassandra.service.CassandraDaemon".to_owned(),
    ]);
    Ok(arguments)
}

/// The non-default values of the stock `cassandra.yaml`, our ports and directories, and a write timeout long enough
/// that slow writes do not fail the load.
fn settings(dir: &Path, ports: &Ports, sync: Sync) -> String {
    let place = |name: &str| dir.join(name).display().to_string();
    let sync = match sync {
        Sync::Periodic => "commitlog_sync: periodic\ncommitlog_sync_period: 10000ms",
        Sync::Batch => "commitlog_sync: batch",
    };
    format!(
        "cluster_name: compare\nnum_tokens: 16\npartitioner: org.apache.cassandra.dht.Murmur3Partitioner\n\
         endpoint_snitch: SimpleSnitch\nstorage_compatibility_mode: CASSANDRA_4\n{sync}\n\
         commitlog_segment_size: 32MiB\nmemtable_allocation_type: heap_buffers\n\
         seed_provider:\n- class_name: org.apache.cassandra.locator.SimpleSeedProvider\n  parameters:\n  - seeds: \
         \"127.0.0.1:{}\"\nlisten_address: 127.0.0.1\nrpc_address: 127.0.0.1\nstorage_port: {}\n\
         native_transport_port: {}\nwrite_request_timeout: 60s\ndata_file_directories:\n- {}\ncommitlog_directory: {}\n\
         hints_directory: {}\nsaved_caches_directory: {}\n",
        ports.nodes,
        ports.nodes,
        ports.cql,
        place("data"),
        place("commitlog"),
        place("hints"),
        place("saved_caches"),
    )
}

impl Store for Cassandra {
    fn info(&self) -> StoreInfo {
        StoreInfo {
            version: self.version.clone(),
            copies: 1,
            is_synced: matches!(self.sync, Sync::Batch),
            durability: match self.sync {
                Sync::Periodic => "none: in memory; its log is fsynced every 10 s (its default)",
                Sync::Batch => "fsync before responding (commitlog_sync: batch)",
            },
            how: "Java driver, prepared statements, asynchronous, an unlogged batch per partition; a partition per \
                  device, a row per point, a column per metric; one node; heap 4 GiB; write timeout 60 s",
        }
    }

    fn pids(&self) -> Vec<u32> {
        vec![self.process.pid()]
    }

    fn client_pids(&self) -> Vec<u32> {
        vec![self.loader.pid()]
    }

    fn sender(&self) -> Result<Box<dyn Sender>> {
        self.loader.sender()
    }

    fn settle(&mut self) -> Result<()> {
        self.loader.settle()
    }

    /// Includes the system tables, which are small.
    fn disk_bytes(&self) -> Result<u64> {
        Ok(disk_bytes(&self.dir.join("data"))? + self.log_bytes()?)
    }

    fn log_bytes(&self) -> Result<u64> {
        disk_bytes(&self.dir.join("commitlog"))
    }

    fn samples(&mut self) -> Result<Option<u64>> {
        self.loader.count().map(Some)
    }

    fn stop(self: Box<Self>) -> Result<()> {
        self.loader.stop()?;
        self.process.stop().context("Cassandra")
    }
}
