//! What a client sends before its first call: a preamble, and a header that describes the connection.

use crate::call::Caller;
use crate::exception::{Class, Exception, Result};
use crate::limits::HEADER_BYTES_MAX;
use crate::pb;
use crate::rpc::frame::{self, CODEC, CODEC_WITH_TAGS, PREAMBLE};
use crate::rpc::response::{self, NO_CALL};
use bytes::{BufMut, Bytes};
use prost::Message;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The first byte that a TLS client sends.
pub(super) const TLS_HANDSHAKE: u8 = 0x16;
/// Asks only for the cluster ID.
const REGISTRY_PREAMBLE: [u8; 6] = *b"Regist";
/// Asks for the server's Kerberos principal. An ordinary preamble follows.
const SECURITY_PREAMBLE: [u8; 6] = *b"Securi";
const SASL_ERROR: u32 = 1;
const NO_SASL: &str = "SASL or Kerberos; set hbase.security.authentication to simple, and use mutual TLS";

/// How the calls of a connection are encoded.
#[derive(Clone, Debug)]
pub(crate) struct Terms {
    pub(super) caller: Arc<Caller>,
    pub(super) with_tags: bool,
}

/// What a client wants.
#[derive(Debug)]
pub(super) enum Opening {
    /// Calls follow. If its terms are unacceptable, they must fail.
    Calls(Result<Terms>),
    /// One response with the cluster ID.
    ClusterId,
    /// Something that the gateway lacks. The client has been told.
    Refused(Exception),
}

/// Reads up to the first call.
pub(super) async fn open(socket: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<Opening> {
    let mut preamble = [0; 6];
    socket.read_exact(&mut preamble).await?;
    if preamble == SECURITY_PREAMBLE {
        // The client reports only the failure of the negotiation that follows.
        send(socket, &response::failure(NO_CALL, &Exception::unsupported(NO_SASL))).await?;
        socket.read_exact(&mut preamble).await?;
    }
    let problem = match preamble {
        PREAMBLE => {
            let header = frame::read(socket, HEADER_BYTES_MAX).await?;
            return Ok(Opening::Calls(decode_terms(header)));
        }
        REGISTRY_PREAMBLE => return Ok(Opening::ClusterId),
        // HBase would offer to go on without authentication, which the client may accept unnoticed.
        [b'H', b'B', b'a', b's', 0, _] => {
            let exception = Exception::unsupported(NO_SASL);
            send(socket, &sasl_failure(&exception)).await?;
            return Ok(Opening::Refused(exception));
        }
        [TLS_HANDSHAKE, ..] => "the client uses TLS, but the gateway has no --tls-cert",
        _ => "the client does not speak version 0 of HBase's RPC protocol",
    };
    let exception = Exception::new(Class::FatalConnection, problem);
    send(socket, &response::failure(NO_CALL, &exception)).await?;
    Ok(Opening::Refused(exception))
}

pub(super) async fn send(socket: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    socket.write_all(bytes).await?;
    socket.flush().await
}

/// Decodes a connection header. Its user name is a mere claim, and is never used.
pub(crate) fn decode_terms(header: Bytes) -> Result<Terms> {
    let header = pb::ConnectionHeader::decode(header)?;
    if header.cell_block_compressor_class.is_some() {
        let feature = "compressed cell blocks; unset hbase.client.rpc.compressor";
        return Err(Exception::unsupported(feature));
    }
    let codec = header.cell_block_codec_class.as_deref();
    if let Some(codec) = codec.filter(|codec| ![CODEC, CODEC_WITH_TAGS].contains(codec)) {
        let feature = format!("the codec {codec:.200}; unset hbase.client.rpc.codec");
        return Err(Exception::unsupported(feature));
    }
    Ok(Terms {
        caller: Arc::new(Caller {
            version: header.version_info.as_ref().and_then(version).unwrap_or_default(),
            uses_cell_blocks: codec.is_some(),
        }),
        with_tags: codec == Some(CODEC_WITH_TAGS),
    })
}

fn version(info: &pb::VersionInfo) -> Option<(u32, u32)> {
    let mut numbers = info.version.split(['.', '-']).map(|number| number.parse().ok());
    let declared = info.version_major.zip(info.version_minor);
    declared.or_else(|| numbers.next()?.zip(numbers.next()?))
}

/// A status, then the class and the message, each with its length.
fn sasl_failure(exception: &Exception) -> Vec<u8> {
    let mut out = SASL_ERROR.to_be_bytes().to_vec();
    for text in [exception.class.java_name(), &exception.message] {
        out.put_u32(text.len() as u32);
        out.extend_from_slice(text.as_bytes());
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn terms(change: impl FnOnce(&mut pb::ConnectionHeader)) -> Result<Terms> {
        let mut header = pb::ConnectionHeader::default();
        change(&mut header);
        decode_terms(header.encode_to_vec().into())
    }

    #[test]
    fn only_the_two_key_value_codecs_are_accepted() {
        let with = |codec: &str| terms(|header| header.cell_block_codec_class = Some(codec.to_owned()));
        assert!(!terms(|_| {}).unwrap().caller.uses_cell_blocks);
        assert!(with(CODEC).unwrap().caller.uses_cell_blocks && !with(CODEC).unwrap().with_tags);
        assert!(with(CODEC_WITH_TAGS).unwrap().with_tags);
        assert_eq!(with("CellCodec").unwrap_err().class, Class::DoNotRetry);
        assert!(terms(|header| header.cell_block_compressor_class = Some("GzipCodec".to_owned())).is_err());
    }

    #[test]
    fn the_version_of_an_old_client_comes_from_its_text() {
        for (text, version) in [("1.1.2", (1, 1)), ("1.2-cdh5", (1, 2)), ("Unknown", (0, 0))] {
            let terms = terms(|header| header.version_info.get_or_insert_default().version = text.to_owned());
            assert_eq!(terms.unwrap().caller.version, version);
        }
    }

    #[tokio::test]
    async fn sasl_fails_in_its_own_format() {
        let mut socket = tokio::io::join(&b"HBas\0\x51"[..], Vec::new());
        assert!(matches!(open(&mut socket).await, Ok(Opening::Refused(_))));
        let answer = socket.into_inner().1;
        assert!(answer.starts_with(b"\0\0\0\x01\0\0\0\x2dorg.apache.hadoop.hbase.DoNotRetryIOException"));
        assert!(answer.ends_with(NO_SASL.as_bytes()));
    }
}
