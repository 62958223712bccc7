//! A connection to an HBase master or region server, with one call at a time.

use crate::cell::Cell;
use crate::limits::{SOURCE_CALL_TIMEOUT, SOURCE_CONNECT_TIMEOUT, SOURCE_RESPONSE_BYTES_MAX};
use crate::migrate::retry::Permanent;
use crate::pb;
use crate::rpc::{cell_block, frame};
use anyhow::{Context, Error, Result, anyhow, ensure};
use prost::Message;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The exceptions after which the call must not be repeated, although a new scanner may succeed.
const SCANNER_EXCEPTIONS: [&str; 4] = [
    ".UnknownScannerException",
    ".OutOfOrderScannerNextException",
    ".ScannerResetException",
    ".LeaseException",
];

/// Carries one call at a time.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) address: String,
    stream: TcpStream,
    calls: u32,
    /// False after a call has failed or was cancelled, which may leave a part of a frame in the stream.
    is_usable: bool,
}

impl Connection {
    /// Connects with simple authentication, under the name in `HADOOP_USER_NAME` or `USER`, as Hadoop's clients do.
    pub(crate) async fn open(address: &str, service: &str) -> Result<Connection> {
        let user = std::env::var("HADOOP_USER_NAME").or_else(|_| std::env::var("USER"));
        let header = pb::ConnectionHeader {
            user_info: Some(pb::UserInformation {
                effective_user: user.unwrap_or_else(|_| "tidemark".to_owned()),
                real_user: None,
            }),
            service_name: Some(service.to_owned()),
            // Without the tags, a cell with its own TTL or a visibility label would be copied as an ordinary one.
            cell_block_codec_class: Some(frame::CODEC_WITH_TAGS.to_owned()),
            ..Default::default()
        };
        let header = header.encode_to_vec();
        let greeting = [&frame::PREAMBLE[..], &(header.len() as u32).to_be_bytes(), &header].concat();
        let connect = async {
            let mut stream = timeout(SOURCE_CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
            stream.set_nodelay(true)?;
            stream.write_all(&greeting).await?;
            anyhow::Ok(stream)
        };
        Ok(Connection {
            stream: connect.await.with_context(|| format!("cannot connect to {address}"))?,
            address: address.to_owned(),
            calls: 0,
            is_usable: true,
        })
    }

    /// Returns the response and its cell block.
    pub(crate) async fn call<R: Message + Default>(
        &mut self,
        method: &str,
        request: &impl Message,
    ) -> Result<(R, Vec<Cell>)> {
        debug_assert!(self.is_usable, "an earlier call has failed or was cancelled");
        self.is_usable = false;
        let result = timeout(SOURCE_CALL_TIMEOUT, self.exchange(method, request.encode_to_vec())).await;
        let result = result.unwrap_or_else(|_| Err(anyhow!("timed out")));
        self.is_usable = result.is_ok();
        result.with_context(|| format!("{method} failed on {}", self.address))
    }

    async fn exchange<R: Message + Default>(&mut self, method: &str, request: Vec<u8>) -> Result<(R, Vec<Cell>)> {
        // HBase's call IDs are signed.
        self.calls = self.calls % i32::MAX as u32 + 1;
        let header = pb::RequestHeader {
            call_id: Some(self.calls),
            method_name: Some(method.to_owned()),
            request_param: Some(true),
            timeout: Some(SOURCE_CALL_TIMEOUT.as_millis() as u32),
            ..Default::default()
        };
        self.stream
            .write_all(&frame::encode(
                &header,
                Some(&request),
                &cell_block::CellBlock::default(),
            ))
            .await?;
        let response = frame::decode_response(frame::read(&mut self.stream, SOURCE_RESPONSE_BYTES_MAX).await?)?;
        if let Some(exception) = &response.header.exception {
            return Err(to_error(exception));
        }
        ensure!(
            response.header.call_id == Some(self.calls),
            "the response is for another call"
        );
        Ok((
            R::decode(response.message)?,
            cell_block::decode(response.cell_block, true)?,
        ))
    }
}

fn to_error(exception: &pb::ExceptionResponse) -> Error {
    let class = exception.exception_class_name();
    let summary = exception.stack_trace().lines().next().unwrap_or(class);
    if class.ends_with(".AccessDeniedException") {
        let next =
            "set HADOOP_USER_NAME to a user who may read the table and its descriptor; Kerberos is not supported";
        Permanent(format!("{summary}\nnext: {next}")).into()
    } else if exception.do_not_retry() && !SCANNER_EXCEPTIONS.iter().any(|name| class.ends_with(name)) {
        Permanent(summary.to_owned()).into()
    } else {
        anyhow!("{summary}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_scanners_and_moved_regions_are_retried() {
        for (class, do_not_retry, is_permanent) in [
            ("a.UnknownScannerException", true, false),
            ("a.RegionMovedException", false, false),
            ("a.CorruptHFileException", true, true),
            ("a.AccessDeniedException", false, true),
        ] {
            let exception = pb::ExceptionResponse {
                exception_class_name: Some(class.to_owned()),
                do_not_retry: Some(do_not_retry),
                ..Default::default()
            };
            assert_eq!(
                to_error(&exception).context("Scan").is::<Permanent>(),
                is_permanent,
                "{class}"
            );
        }
    }
}
