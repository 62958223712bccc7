//! Sends every RPC its most expensive requests, eight at a time, to a small node (INV-66, INV-100).
//!
//! The list of RPCs comes from the descriptors. Those that read or write cells need a case in `worst_cases`. The cost
//! of the others is that of their message, so they get the largest and the longest one that the transport accepts.

use super::attacker::{Victim, prefix};
use super::worst_cases::{self, COSTLY};
use super::{MIB, start};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::future::{Either, join_all, select};
use prost::Message;
use prost::encoding::bytes::encode;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Instant;
use tidemark_client::{Table, Timestamp};
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_integration::cluster::{FAMILY, TIMEOUT, run_test};

const MEMORY_MIB: u64 = 512;
const PEAK_MIB_MAX: u64 = MEMORY_MIB / 2 * 3;
const CALLERS: usize = 8;
/// Just below the limit of a message.
const MESSAGE_BYTES: usize = 24 * MIB - 100;
/// About the most that a node of this size admits. It refuses more before it decodes them.
const ELEMENTS: usize = 500_000;
const FLIGHT: &str = "/arrow.flight.protocol.FlightService/";
/// The gRPC codes of a node that is busy: DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED and UNAVAILABLE.
const BUSY: [u8; 3] = [4, 8, 14];
/// How a conditional write fails on a machine that is busy with other tests.
const OUT_OF_TIME: &str = "the proposal timed out";
/// A conditional write was accepted and has used all its time, which is the most that one can cost.
const BUDGET_SPENT: &str = "may read its row for at most";

struct Bystander {
    victim: Victim,
    table: Table,
}

impl Bystander {
    /// Sends a request eight times at once, while it writes to another table and probes the node. Returns the statuses.
    /// A connection that the node has closed for lack of memory counts as busy.
    async fn survive(&self, path: &str, messages: &[Vec<u8>]) -> Result<Vec<(u8, String)>> {
        let framed = messages
            .iter()
            .map(|message| [&prefix(message.len())[..], message].concat());
        let (messages, began) = (Bytes::from(framed.collect::<Vec<_>>().concat()), Instant::now());
        let calls = join_all((0..CALLERS).map(|_| self.victim.exchange(path, messages.clone())));
        let statuses = match select(pin!(calls), pin!(self.keep_working())).await {
            Either::Left((statuses, _)) => statuses,
            Either::Right((error, _)) => return Err(error.context(path.to_owned())),
        };
        self.work().await.with_context(|| format!("after {path}"))?;
        let or_closed = |status: Result<_>| status.unwrap_or_else(|error| (BUSY[2], error.to_string()));
        let statuses: Vec<(u8, String)> = statuses.into_iter().map(or_closed).collect();
        let (peak, codes) = (
            self.victim.peak_memory_mib()?,
            Vec::from_iter(statuses.iter().map(|status| status.0)),
        );
        println!(
            "{path}: {} bytes, {codes:?}, {:.1?}, peak {peak} MiB",
            messages.len(),
            began.elapsed()
        );
        ensure!(peak <= PEAK_MIB_MAX, "after {path}, the node has used {peak} MiB");
        Ok(statuses)
    }

    async fn work(&self) -> Result<()> {
        let written = self.table.put("device", FAMILY, "q", Timestamp::now(), "7").await;
        written.context("a write to another table")?;
        let (code, body) = http_get(&self.victim.admin, "/healthz").await?;
        ensure!(code == 200, "/healthz: {body}");
        Ok(())
    }

    async fn keep_working(&self) -> anyhow::Error {
        loop {
            if let Err(error) = self.work().await {
                return error;
            }
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    }

    /// Repeats a request until the node has run it, which shows that it is legal.
    async fn survive_legal(&self, path: &str, messages: &[Vec<u8>]) -> Result<()> {
        for _ in 0..20 {
            let statuses = self.survive(path, messages).await?;
            if statuses
                .iter()
                .any(|(code, message)| *code == 0 || message.contains(BUDGET_SPENT))
            {
                return Ok(());
            }
            let is_busy = |(code, message): &(u8, String)| BUSY.contains(code) || message.contains(OUT_OF_TIME);
            ensure!(statuses.iter().all(is_busy), "{path}: {statuses:?}");
        }
        bail!("{path} is never served")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_rpc_takes_a_small_node_down() {
    run_test(async {
        let (mut cluster, _) = start(1, false, "").await?;
        let node = cluster.world.regions[0].node(1)?;
        node.kill()?;
        node.add_environment([("TIDEMARK_NODE__MEMORY".into(), format!("{MEMORY_MIB}MiB"))]);
        node.start()?;
        let (victim, table) = (Victim::of(&cluster)?, cluster.table(0));
        let bystander = Bystander { victim, table };
        wait_for("the node", TIMEOUT, || async { bystander.work().await.map(Some) }).await?;
        let (info, family_id) = worst_cases::prepare(&cluster.clients[0]).await?;

        let descriptors = FileDescriptorSet::decode(tidemark_proto::DESCRIPTORS)?;
        let types = types(&descriptors);
        for (path, request) in methods(&descriptors) {
            let cases = match path.strip_prefix("/tidemark.v1.Data/") {
                Some("Undo") => worst_cases::undos(&cluster.clients[0]).await?,
                Some(name) => {
                    // `Detach` has given the table a new history.
                    let mut info = info.clone();
                    info.history = cluster.clients[0].admin().get_table(COSTLY).await?.history;
                    worst_cases::data(name, &info, family_id).with_context(|| format!("add a case for {path}"))?
                }
                None => Vec::new(),
            };
            for case in cases {
                bystander.survive_legal(&path, &[case]).await?;
            }
            let request = types[request];
            let table = request.field.iter().find(|field| field.name() == "table");
            let mut named = Vec::new();
            table.inspect(|table| encode(table.number() as u32, &COSTLY.as_bytes().to_vec(), &mut named));
            // Of an RPC that has both, the many elements cost more.
            let filled = fill(&types, request, true, 3).or_else(|| fill(&types, request, false, 3));
            bystander
                .survive(&path, &[[named, filled.unwrap_or_default()].concat()])
                .await?;
        }
        for (name, is_served, messages) in worst_cases::flight() {
            let path = format!("{FLIGHT}{name}");
            if is_served {
                bystander.survive_legal(&path, &messages).await?;
            } else {
                bystander.survive(&path, &messages).await?;
            }
        }

        // The log must be as harmless when it is replayed.
        let node = cluster.world.regions[0].node(1)?;
        node.kill()?;
        node.start()?;
        let (victim, table) = (Victim::of(&cluster)?, cluster.clients[0].table(COSTLY));
        let bystander = Bystander { victim, table };
        wait_for("the replay", TIMEOUT, || async { bystander.work().await.map(Some) }).await?;
        let peak = bystander.victim.peak_memory_mib()?;
        ensure!(peak <= PEAK_MIB_MAX, "the replay took {peak} MiB");
        Ok(())
    })
    .await;
}

type Types<'a> = BTreeMap<String, &'a DescriptorProto>;

fn types(descriptors: &FileDescriptorSet) -> Types<'_> {
    let files = descriptors.file.iter();
    let types = files.flat_map(|file| file.message_type.iter().map(move |message| (file.package(), message)));
    types
        .map(|(package, message)| (format!(".{package}.{}", message.name()), message))
        .collect()
}

/// The path and the request type of each RPC.
fn methods(descriptors: &FileDescriptorSet) -> Vec<(String, &str)> {
    let mut methods = Vec::new();
    for file in &descriptors.file {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                methods.push((path, method.input_type()));
            }
        }
    }
    methods
}

/// A message with the most elements in a repeated field, or else with the longest value, if it has such a field.
fn fill(types: &Types<'_>, message: &DescriptorProto, is_repeated: bool, depth: usize) -> Option<Vec<u8>> {
    let fill_field = |field: &FieldDescriptorProto| {
        let (number, mut out) = (field.number() as u32, Vec::new());
        match (field.r#type(), field.label() == Label::Repeated) {
            (Type::Message | Type::String | Type::Bytes, true) if is_repeated => {
                encode(number, &Vec::new(), &mut out);
                return Some(out.repeat(ELEMENTS));
            }
            (_, true) if is_repeated => encode(number, &vec![1; ELEMENTS], &mut out),
            (Type::String | Type::Bytes, _) if !is_repeated => encode(number, &vec![b'x'; MESSAGE_BYTES], &mut out),
            (Type::Message, _) if depth > 0 => {
                let inner = fill(types, types.get(field.type_name())?, is_repeated, depth - 1)?;
                encode(number, &inner, &mut out);
            }
            _ => return None,
        }
        Some(out)
    };
    message.field.iter().rev().find_map(fill_field)
}
