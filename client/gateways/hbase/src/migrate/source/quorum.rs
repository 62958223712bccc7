//! Reads znodes of HBase's ZooKeeper. Each read has its own short session.
//!
//! ```text
//! packet  := length:i32 body                     all numbers are big-endian
//! connect := version:i32 zxid:i64 timeout:i32 session:i64 password:buffer
//! request := xid:i32 opcode:i32 [path:buffer watch:u8]
//! reply   := xid:i32 zxid:i64 error:i32 [data:buffer stat]
//! data    := [0xFF writer:buffer] "PBUF" message
//! ```

use crate::limits::{SOURCE_CONNECT_TIMEOUT, ZNODE_BYTES_MAX};
use crate::rpc::frame;
use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use std::str::FromStr;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

const GET_DATA: i32 = 4;
const CLOSE_SESSION: i32 = -11;
const NO_NODE: i32 = -101;
const NO_AUTH: i32 = -102;

/// The addresses of a ZooKeeper ensemble, and HBase's parent znode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Quorum {
    addresses: Vec<String>,
    parent: String,
}

/// Parses a quorum. The parser also accepts HBase's cluster key, `a,b:2181:/hbase`, whose one port applies to all
/// hosts.
impl FromStr for Quorum {
    type Err = String;

    fn from_str(text: &str) -> Result<Quorum, String> {
        let (hosts, parent) = text.split_once('/').unwrap_or((text, "hbase"));
        let (mut addresses, mut port) = (Vec::new(), 2181_u16);
        for address in hosts.trim_end_matches(':').rsplit(',') {
            let mut host = address;
            if let Some((name, digits)) = address.rsplit_once(':').filter(|_| !address.ends_with(']')) {
                (host, port) = (name, digits.parse().map_err(|_| format!("`{digits}` is not a port"))?);
            }
            if host.is_empty() {
                return Err("expected HOST:PORT[,HOST:PORT...][/ZNODE], such as zk-1:2181/hbase".to_owned());
            }
            addresses.insert(0, format!("{host}:{port}"));
        }
        let parent = format!("/{parent}").trim_end_matches('/').to_owned();
        Ok(Quorum { addresses, parent })
    }
}

impl Quorum {
    /// The message in a child of the parent znode, from the first server that has it.
    pub(crate) async fn read<M: Message + Default>(&self, child: &str) -> Result<M> {
        let path = format!("{}/{child}", self.parent);
        let mut failures = Vec::new();
        for address in &self.addresses {
            let data = tokio::time::timeout(SOURCE_CONNECT_TIMEOUT, get_data(address, &path)).await;
            match data.unwrap_or_else(|_| Err(anyhow!("timed out"))) {
                Ok(data) => return unwrap_message(data).with_context(|| format!("the znode {path} is malformed")),
                Err(error) => failures.push(format!("{address}: {error:#}")),
            }
        }
        bail!("cannot read {path} from ZooKeeper ({})", failures.join("; "))
    }
}

async fn get_data(address: &str, path: &str) -> Result<Bytes> {
    let mut stream = TcpStream::connect(address).await?;
    let mut connect = vec![0; 12];
    connect.put_i32(SOURCE_CONNECT_TIMEOUT.as_millis() as i32);
    connect.put_i64(0);
    put_buffer(&mut connect, &[0; 16]);
    exchange(&mut stream, &connect).await?;

    let mut request = [1, GET_DATA].map(i32::to_be_bytes).concat();
    put_buffer(&mut request, path.as_bytes());
    request.put_u8(0);
    let mut reply = exchange(&mut stream, &request).await?;
    // If this fails, the session expires by itself.
    let _ = exchange(&mut stream, &[2, CLOSE_SESSION].map(i32::to_be_bytes).concat()).await;

    let (_xid, _zxid) = (reply.try_get_i32()?, reply.try_get_i64()?);
    match reply.try_get_i32()? {
        0 => take_buffer(&mut reply),
        NO_NODE => bail!("no such znode"),
        NO_AUTH => bail!("it needs authentication, and Kerberos is not supported"),
        code => bail!("error {code}"),
    }
}

async fn exchange(stream: &mut TcpStream, body: &[u8]) -> Result<Bytes> {
    let mut packet = Vec::new();
    put_buffer(&mut packet, body);
    stream.write_all(&packet).await?;
    Ok(frame::read(stream, ZNODE_BYTES_MAX).await?)
}

fn put_buffer(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

fn take_buffer(bytes: &mut Bytes) -> Result<Bytes> {
    let length = bytes.try_get_u32()? as usize;
    ensure!(length <= bytes.len(), "the data is missing or truncated");
    Ok(bytes.split_to(length))
}

/// The message in a znode or in a cell of `hbase:meta`.
pub(crate) fn unwrap_message<M: Message + Default>(mut data: Bytes) -> Result<M> {
    if data.first() == Some(&0xFF) {
        data.advance(1);
        take_buffer(&mut data)?;
    }
    ensure!(data.starts_with(b"PBUF"), "it holds no protobuf message");
    Ok(M::decode(data.slice(4..))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb;

    #[test]
    fn quorums_and_cluster_keys_are_understood() {
        for (text, addresses, parent) in [
            ("a", "a:2181", "/hbase"),
            ("a:1,b:2/x/y/", "a:1 b:2", "/x/y"),
            ("a,b:7:/hbase-unsecure", "a:7 b:7", "/hbase-unsecure"),
            ("[::1],[::2]:5/", "[::1]:5 [::2]:5", ""),
        ] {
            let quorum: Quorum = text.parse().unwrap();
            assert_eq!((&*quorum.addresses.join(" "), &*quorum.parent), (addresses, parent));
        }
        for text in ["", "a,,b", "a:x", "/hbase"] {
            assert!(text.parse::<Quorum>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_message_is_found_after_the_writers_name_and_no_prefix_panics() {
        let data = Bytes::from_static(b"\xFF\0\0\0\x02mePBUF\x0A\x02id");
        assert_eq!(unwrap_message::<pb::ClusterId>(data.clone()).unwrap().cluster_id, "id");
        for length in 0..11 {
            assert!(unwrap_message::<pb::ClusterId>(data.slice(..length)).is_err());
        }
    }
}
