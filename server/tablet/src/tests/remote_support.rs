//! Builds and delivers the messages of one peer stream.

use super::support::*;
use crate::command::operation::remote;
use crate::peer::batch::{RemoteBatch, RemoteOutcome, RemotePart};
use crate::peer::cursor::StreamId;
use tidemark_base::{CommitTs, PackedBatch, Result, RowRange};

pub const STREAM: StreamId = StreamId {
    region: REMOTE,
    tablet: 40,
};

pub fn remote_ts(step: u64) -> CommitTs {
    CommitTs {
        region: REMOTE,
        ..commit_ts(step)
    }
}

/// A message with the single record `seq`, whose first commit timestamp is that of step `seq`.
pub fn message(seq: u64, batch: PackedBatch) -> RemoteBatch {
    RemoteBatch {
        stream: STREAM,
        link: 0,
        range: RowRange::all(),
        first_seq: seq,
        last_seq: seq,
        closed_hlc: remote_ts(seq).hlc + 100,
        closed_epoch: 0,
        history: Default::default(),
        parts: vec![RemotePart {
            first: remote_ts(seq),
            offsets: Vec::new(),
            request_id: None,
            batch,
            seq,
        }],
        unreadable: Vec::new(),
        retention: Vec::new(),
        entries: Vec::new(),
    }
}

pub fn deliver_batch(replica: &mut Replica, batch: &RemoteBatch) -> Result<RemoteOutcome> {
    deliver_bounded(replica, batch, 1 << 20)
}

pub fn deliver_bounded(replica: &mut Replica, batch: &RemoteBatch, quarantine_bytes_max: u64) -> Result<RemoteOutcome> {
    let body = replica.apply(remote::encode(quarantine_bytes_max, &batch.encode()))?;
    Ok(RemoteOutcome::decode(&body).unwrap())
}
