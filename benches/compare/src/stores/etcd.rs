//! Runs single-member etcd, as a baseline for a store that offers consensus and little else.
//!
//! A point is one key with its values packed together, and a batch is one transaction. That gives etcd fewer, larger
//! records than a key per metric would. The few gRPC messages are declared by hand to avoid code generation.

use super::{Store, StoreEnv, StoreInfo};
use crate::dataset::Dataset;
use crate::http_client::responds_ok;
use crate::load::{Batch, Sender};
use crate::process::{Process, disk_bytes, free_port};
use anyhow::{Context, Result, anyhow, ensure};
use http::uri::PathAndQuery;
use std::path::PathBuf;
use std::time::Duration;
use tidemark_bench::fleet;
use tokio::runtime::Handle;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};

/// `etcdserverpb.PutRequest`
#[derive(Clone, PartialEq, prost::Message)]
struct Put {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// `etcdserverpb.RequestOp`, of which only a put is used.
#[derive(Clone, PartialEq, prost::Message)]
struct RequestOp {
    #[prost(message, optional, tag = "2")]
    put: Option<Put>,
}

/// `etcdserverpb.TxnRequest` without conditions, so `success` always runs.
#[derive(Clone, PartialEq, prost::Message)]
struct Txn {
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

/// `etcdserverpb.TxnResponse`
#[derive(Clone, PartialEq, prost::Message)]
struct TxnResponse {
    #[prost(bool, tag = "2")]
    succeeded: bool,
}

/// `etcdserverpb.RangeRequest`
#[derive(Clone, PartialEq, prost::Message)]
struct Range {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    range_end: Vec<u8>,
    #[prost(bool, tag = "9")]
    count_only: bool,
}

/// `etcdserverpb.RangeResponse`
#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(int64, tag = "4")]
    count: i64,
}

/// Any message whose fields are not needed.
#[derive(Clone, PartialEq, prost::Message)]
struct Empty {}

pub(super) struct Etcd {
    process: Process,
    host: String,
    data: PathBuf,
    version: String,
    dataset: Dataset,
    runtime: Handle,
}

pub(super) fn start(env: &StoreEnv) -> Result<Etcd> {
    let program = env.program("etcd", "etcd-server", "usr/bin/etcd", "--version")?;
    let data = env.dir.join("data");
    let host = format!("127.0.0.1:{}", free_port()?);
    let peers = format!("http://127.0.0.1:{}", free_port()?);
    let arguments = [
        format!("--data-dir={}", data.display()),
        format!("--listen-client-urls=http://{host}"),
        format!("--advertise-client-urls=http://{host}"),
        format!("--listen-peer-urls={peers}"),
        format!("--initial-advertise-peer-urls={peers}"),
        format!("--initial-cluster=default={peers}"),
        "--quota-backend-bytes=8589934592".to_owned(),
        format!("--max-txn-ops={}", env.batch.max(128)),
    ];
    let mut process = Process::start(&program.path, &arguments, &[], &env.dir.join("log"))?;
    process.wait_ready(Duration::from_secs(60), || responds_ok(&host, "/health"))?;
    Ok(Etcd {
        process,
        host,
        data,
        version: program.version,
        dataset: env.dataset.clone(),
        runtime: env.runtime.clone(),
    })
}

impl Etcd {
    fn channel(&self) -> Result<Channel> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.host))?.timeout(Duration::from_secs(120));
        Ok(self.runtime.block_on(endpoint.connect())?)
    }
}

async fn call<Q, A>(channel: Channel, path: &'static str, request: Q) -> Result<A>
where
    Q: prost::Message + 'static,
    A: prost::Message + Default + 'static,
{
    let mut grpc = Grpc::new(channel);
    grpc.ready()
        .await
        .map_err(|error| anyhow!("etcd is unreachable: {error}"))?;
    let codec = tonic_prost::ProstCodec::<Q, A>::default();
    let response = grpc.unary(tonic::Request::new(request), PathAndQuery::from_static(path), codec);
    let response = response.await.with_context(|| path)?;
    Ok(response.into_inner())
}

impl Store for Etcd {
    fn info(&self) -> StoreInfo {
        StoreInfo {
            version: self.version.clone(),
            copies: 1,
            is_synced: true,
            durability: "fsync before responding",
            how: "gRPC; a key per point with its values packed, a transaction per batch; --max-txn-ops for that, \
                  --quota-backend-bytes=8 GiB; one member",
        }
    }

    fn pids(&self) -> Vec<u32> {
        vec![self.process.pid()]
    }

    fn sender(&self) -> Result<Box<dyn Sender>> {
        Ok(Box::new(TxnSender {
            channel: self.channel()?,
            runtime: self.runtime.clone(),
        }))
    }

    /// Every key has one revision, so there is nothing to compact. Defragmenting releases unused pages.
    fn settle(&mut self) -> Result<()> {
        let defragment = call::<Empty, Empty>(self.channel()?, "/etcdserverpb.Maintenance/Defragment", Empty {});
        self.runtime.block_on(defragment)?;
        Ok(())
    }

    fn disk_bytes(&self) -> Result<u64> {
        disk_bytes(&self.data)
    }

    fn log_bytes(&self) -> Result<u64> {
        disk_bytes(&self.data.join("member/wal"))
    }

    fn samples(&mut self) -> Result<Option<u64>> {
        let everything = Range {
            key: vec![0],
            range_end: vec![0],
            count_only: true,
        };
        let count = call::<Range, RangeResponse>(self.channel()?, "/etcdserverpb.KV/Range", everything);
        let count = self.runtime.block_on(count)?.count;
        Ok(Some(count as u64 * self.dataset.metrics))
    }

    fn stop(self: Box<Self>) -> Result<()> {
        self.process.stop().context("etcd")
    }
}

struct TxnSender {
    channel: Channel,
    runtime: Handle,
}

impl Sender for TxnSender {
    fn send(&mut self, batch: &Batch) -> Result<()> {
        let puts = batch.iter().map(|(device, timestamp, values)| {
            let put = Put {
                key: format!("{}/{timestamp:016x}", fleet::row(device)).into_bytes(),
                value: values.iter().flat_map(|value| value.to_be_bytes()).collect(),
            };
            RequestOp { put: Some(put) }
        });
        let txn = Txn {
            success: puts.collect(),
        };
        let response = call::<Txn, TxnResponse>(self.channel.clone(), "/etcdserverpb.KV/Txn", txn);
        ensure!(
            self.runtime.block_on(response)?.succeeded,
            "the transaction did not succeed"
        );
        Ok(())
    }
}
