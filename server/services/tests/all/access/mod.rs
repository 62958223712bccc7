//! Access control on the gRPC listener, with real TLS, and what these tests share.

mod callers;
mod matrix;
mod peers;
mod streams;

use crate::world::secure::Security;
use crate::world::{DEADLINE, Node, eventually};
use bytes::{Buf, BufMut, Bytes};
use futures::Stream;
use prost::Message;
use serde_json::Value;
use std::time::Duration;
use tidemark_base::{Error, Reason, Result};
use tidemark_catalog::Command;
use tidemark_catalog::access::{AccessChange, ImportedGrants, Permission, Principal, Privilege, TokenRecord};
use tidemark_proto::v1::{WriteRequest, WriteResponse, WriteStreamResponse, write_stream_response};
use tidemark_services::rpc::errors::{from_status, from_wire};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// A caller that can send any bytes to any method.
#[derive(Clone)]
struct Client {
    channel: Channel,
    metadata: MetadataMap,
    fingerprint: Option<[u8; 32]>,
}

impl Client {
    /// `identity` is like `test/client/ingest`.
    fn new(security: &Security, node: &Node, identity: Option<&str>) -> Client {
        let dialer = security.dialer(identity);
        let mut metadata = MetadataMap::new();
        metadata.insert("tidemark-region", node.context.identity.region.0.into());
        Client {
            channel: tidemark_services::rpc::channel::channel(&dialer, &node.address).unwrap(),
            metadata,
            fingerprint: dialer.tls().unwrap().certificate().map(|own| own.fingerprint.0),
        }
    }

    fn header(mut self, name: &'static str, value: &str) -> Client {
        self.metadata.insert(name, value.parse().unwrap());
        self
    }

    fn bearer(self, secret: &str) -> Client {
        self.header("authorization", &format!("Bearer {secret}"))
    }

    /// `method` is a full path, or one like `Data/Write` in the public package.
    async fn open(
        &self,
        method: &str,
        messages: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<Streaming<Bytes>> {
        let package = if method.starts_with('/') { "" } else { "/tidemark.v1." };
        let path = format!("{package}{method}").parse().unwrap();
        let mut grpc = tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(32 << 20);
        grpc.ready().await.unwrap();
        let request = tonic::Request::from_parts(self.metadata.clone(), Default::default(), messages);
        Ok(grpc.streaming(request, path, Raw).await.map_err(error)?.into_inner())
    }

    /// Sends one message, and returns the first response.
    async fn call_raw(&self, method: &str, message: Bytes) -> Result<Bytes> {
        settled(|| async {
            let mut responses = self.open(method, futures::stream::iter([message.clone()])).await?;
            let first = responses.message().await.map_err(error)?.unwrap_or_default();
            if method.ends_with("/WriteStream") {
                write_outcome(first.clone()).map(|()| first)
            } else {
                Ok(first)
            }
        })
        .await
    }

    async fn call<R: Message + Default>(&self, method: &str, message: impl Message) -> Result<R> {
        Ok(R::decode(self.call_raw(method, encode(&message)).await?).unwrap())
    }

    /// Retries also if only a row has failed for lack of a leader.
    async fn write(&self, request: WriteRequest) {
        let writing = settled(|| async {
            let response: WriteResponse = self.call("Data/Write", request.clone()).await?;
            let failure = response.failures.first().and_then(|failure| failure.error.as_ref());
            failure.map_or(Ok(()), |error| Err(from_wire(error)))
        });
        writing.await.unwrap();
    }

    async fn denial(&self, method: &str, message: impl Message) -> Error {
        self.call_raw(method, encode(&message)).await.unwrap_err()
    }
}

fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

fn error(status: Status) -> Error {
    from_status(&status).error
}

fn write_outcome(response: Bytes) -> Result<()> {
    match WriteStreamResponse::decode(response).unwrap().result.unwrap() {
        write_stream_response::Result::Response(_) => Ok(()),
        write_stream_response::Result::Error(error) => Err(from_wire(&error)),
    }
}

/// Repeats a call while its error says nothing about access: a busy machine, or a connection that is being replaced.
async fn settled<T, F: Future<Output = Result<T>>>(call: impl Fn() -> F) -> Result<T> {
    use Reason::{ConnectionLost, NoLeader, NoQuorum, NodeBusy, PeerUnreachable};
    let mut last = None;
    let retrying = async {
        loop {
            match call().await {
                Err(error)
                    if [NoQuorum, ConnectionLost, NoLeader, PeerUnreachable, NodeBusy].contains(&error.reason()) =>
                {
                    last = Some(error);
                }
                result => return result,
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let result = tokio::time::timeout(2 * DEADLINE, retrying).await;
    result.unwrap_or_else(|_| panic!("the call did not settle: {last:?}"))
}

#[derive(Clone, Copy)]
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, out: &mut EncodeBuf<'_>) -> std::result::Result<(), Status> {
        out.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, input: &mut DecodeBuf<'_>) -> std::result::Result<Option<Bytes>, Status> {
        Ok(Some(input.copy_to_bytes(input.remaining())))
    }
}

async fn change(node: &Node, change: AccessChange) {
    node.context
        .catalog
        .execute(Command::ChangeAccess(change))
        .await
        .unwrap();
}

async fn grant(node: &Node, principal: &str, permission: Permission, table: Option<&str>) {
    let (principal, privileges) = (principal.parse().unwrap(), vec![Privilege::new(permission, table)]);
    change(node, AccessChange::Grant { principal, privileges }).await;
}

async fn revoke(node: &Node, principal: &str, permission: Permission, table: Option<&str>) {
    let principal: Principal = principal.parse().unwrap();
    let revocation = AccessChange::Revoke {
        principal,
        privileges: vec![Privilege::new(permission, table)],
        imported: ImportedGrants::Drop,
    };
    change(node, revocation).await;
}

/// Returns the secret and its hash.
async fn create_token(node: &Node, name: &str, permission: Permission, table: Option<&str>) -> (String, [u8; 32]) {
    let (secret, hash) = tidemark_access::token::generate();
    let token = TokenRecord {
        name: name.into(),
        hash,
        created_ms: 0,
        expires_ms: None,
    };
    let privileges = vec![Privilege::new(permission, table)];
    change(node, AccessChange::CreateToken { token, privileges }).await;
    (secret, hash)
}

/// Waits for an audit record that has all the fields of `wanted`.
async fn audited(node: &Node, wanted: Value) {
    let has_fields = |record: Value| {
        wanted
            .as_object()
            .unwrap()
            .iter()
            .all(|(name, value)| record[name] == *value)
    };
    eventually(&format!("the audit log has {wanted}"), || {
        // The last line may be incomplete.
        node.audit_log()
            .lines()
            .any(|line| serde_json::from_str(line).is_ok_and(has_fields))
    })
    .await;
}
