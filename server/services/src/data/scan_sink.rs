//! [`ClientSink`]: the messages of a scan on their way to the client.
//!
//! A scan's buffers count messages, and a message holds at least one cell. A scan that meets large cells therefore
//! needs one of a few further slots until the end of its tablet (INV-66).

use crate::rpc::admission::{Admission, LARGE_MESSAGE_BYTES, Permit};
use crate::rpc::call::STALL_TIMEOUT;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, Reason, Result};
use tidemark_proto::v1;
use tokio::sync::mpsc;
use tonic::Status;

/// Number of messages buffered between the reader and the client, and their usual size.
pub(super) const MESSAGES_BUFFERED: usize = 4;
const MESSAGE_BYTES: usize = 256 << 10;
/// An empty message is sent after this long without a message.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

pub(super) type Message = std::result::Result<v1::ScanResponse, Status>;

/// Sends messages to the client, and gives keepalives the token of the message before them.
pub(super) struct ClientSink {
    client: mpsc::Sender<Message>,
    /// The last token sent, or at first the request's.
    pub(super) token: Bytes,
    /// The last message ended inside a row.
    pub(super) row_continues: bool,
    /// The scan holds one of the few slots for decoding, which an unread stream must not keep from others.
    pub(super) is_decoding: bool,
    admission: Arc<Admission>,
    principal: Bytes,
    slot: Option<Permit>,
}

impl ClientSink {
    pub(super) fn new(
        client: mpsc::Sender<Message>,
        token: Bytes,
        admission: Arc<Admission>,
        principal: Bytes,
    ) -> ClientSink {
        ClientSink {
            client,
            token,
            row_continues: false,
            is_decoding: false,
            admission,
            principal,
            slot: None,
        }
    }

    /// Call it when a tablet has been read.
    pub(super) fn release_slot(&mut self) {
        self.slot = None;
        self.is_decoding = false;
    }

    pub(super) async fn send(&mut self, mut message: v1::ScanResponse) -> Result<()> {
        let bytes = prost::Message::encoded_len(&message);
        if bytes > LARGE_MESSAGE_BYTES && self.slot.is_none() {
            self.slot = Some(self.admission.large_scan(&self.principal).await?);
        }
        self.row_continues = message.row_continues;
        if message.resume_token.is_empty() {
            message.resume_token.clone_from(&self.token)
        } else {
            self.token.clone_from(&message.resume_token)
        }
        // A larger message waits for the room of several.
        let room = self
            .client
            .reserve_many((bytes / MESSAGE_BYTES).clamp(1, MESSAGES_BUFFERED));
        let room = tokio::select! {
            biased;
            room = tokio::time::timeout(STALL_TIMEOUT, room) => room.ok().and_then(|room| room.ok()?.next()),
            () = self.admission.decoding.scan_slot_wanted(), if self.is_decoding => None,
        };
        room.map(|room| room.send(Ok(message))).ok_or_else(|| {
            Error::unavailable(
                Reason::ClientStalled,
                "the client disconnected or did not read for too long",
                Duration::from_millis(100),
            )
            .action("repeat the request with the last resume token")
        })
    }
}

/// Relays the reader's messages and sends keepalives while it produces none. A keepalive repeats the position of the
/// previous message, so an incomplete row stays incomplete.
pub(super) async fn relay(
    mut receiver: mpsc::Receiver<v1::ScanResponse>,
    row_continues: bool,
    out: &mut ClientSink,
) -> Result<()> {
    let mut keepalive = v1::ScanResponse {
        row_continues,
        ..v1::ScanResponse::default()
    };
    loop {
        match tokio::time::timeout(KEEPALIVE_INTERVAL, receiver.recv()).await {
            Ok(Some(message)) => {
                keepalive.row_continues = message.row_continues;
                out.send(message).await?;
            }
            Ok(None) => return Ok(()),
            Err(_) => out.send(keepalive.clone()).await?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::admission::tests::admission;

    #[tokio::test(start_paused = true)]
    async fn a_keepalive_preserves_the_scan_position() {
        let (reader, receiver) = mpsc::channel(1);
        let (out, mut client) = mpsc::channel(MESSAGES_BUFFERED);
        let mut out = ClientSink::new(out, Bytes::new(), Arc::new(admission(1, false)), Bytes::new());
        let relaying = tokio::spawn(async move { relay(receiver, false, &mut out).await });
        for row_continues in [true, false] {
            let message = v1::ScanResponse {
                packed: "cells".into(),
                row_continues,
                resume_token: "a".into(),
                ..v1::ScanResponse::default()
            };
            reader.send(message.clone()).await.unwrap();
            assert_eq!(client.recv().await.unwrap().unwrap(), message);
            let keepalive = v1::ScanResponse {
                packed: Bytes::new(),
                ..message
            };
            assert_eq!(client.recv().await.unwrap().unwrap(), keepalive);
        }
        drop(reader);
        relaying.await.unwrap().unwrap();
    }

    /// INV-131.
    #[tokio::test(start_paused = true)]
    async fn an_unread_scan_of_series_ends_when_another_waits_for_its_slot() {
        let (admission, (out, _unread)) = (Arc::new(admission(1, false)), mpsc::channel(1));
        let principal = Bytes::new();
        let mut slots = Vec::new();
        while let Ok(slot) = admission.decoding.scan(&principal).await {
            slots.push(slot);
        }
        let mut sink = ClientSink::new(out, Bytes::new(), admission.clone(), principal.clone());
        sink.is_decoding = true;
        sink.send(v1::ScanResponse::default()).await.unwrap();
        let unread = async {
            let error = sink.send(v1::ScanResponse::default()).await.unwrap_err();
            slots.pop();
            error.reason()
        };
        let other = async {
            tokio::time::sleep(STALL_TIMEOUT / 2).await;
            admission.decoding.scan(&principal).await.is_ok()
        };
        assert_eq!(tokio::join!(unread, other), (Reason::ClientStalled, true));
    }

    /// INV-66.
    #[tokio::test(start_paused = true)]
    async fn large_cells_need_a_slot_and_are_not_buffered() {
        let (slots, (out, _unread)) = (Arc::new(admission(1, false)), mpsc::channel(MESSAGES_BUFFERED));
        let [mut first, mut second] =
            [0; 2].map(|_| ClientSink::new(out.clone(), Bytes::new(), slots.clone(), Bytes::new()));
        let large = v1::ScanResponse {
            packed: vec![0; LARGE_MESSAGE_BYTES].into(),
            ..v1::ScanResponse::default()
        };
        first.send(large.clone()).await.unwrap();
        assert_eq!(second.send(large.clone()).await.unwrap_err().reason(), Reason::NodeBusy);
        second.send(v1::ScanResponse::default()).await.unwrap();
        assert_eq!(first.send(large).await.unwrap_err().reason(), Reason::ClientStalled);
    }
}
