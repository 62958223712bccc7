//! The part of ZooKeeper's client protocol that reads. Numbers are big-endian.
//!
//! ```text
//! frame    := length:i32 (connect | session | request | response)
//! connect  := version:i32 last_zxid:i64 timeout_ms:i32 session_id:i64 password:bytes read_only:u8?
//! session  := version:i32 timeout_ms:i32 session_id:i64 password:bytes read_only:u8
//! request  := xid:i32 operation:i32 arguments
//! response := xid:i32 zxid:i64 error:i32 result
//! bytes    := length:i32 byte*        a list has a count in the same way; -1 stands for null
//!
//! a ping:  00000008 fffffffe 0000000b        its response:  00000010 fffffffe 0000000000000001 00000000
//! ```

use bytes::{Buf, BufMut};
use std::time::Duration;

/// The one transaction that all gateways claim to have seen.
const ZXID: i64 = 1;
const NOTIFICATION_XID: i32 = -1;
const STATE_CONNECTED: i32 = 3;

/// The first message of a client.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Connect {
    pub(super) timeout: Duration,
    /// The ID of the client's session, or zero for a new session.
    pub(super) session_id: i64,
}

/// What a request asks for. Its watch is accepted, and never fires while the connection lasts.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Request<'a> {
    Read(Read, &'a str),
    /// After a reconnect: the paths whose data, and those whose children, the client watches.
    SetWatches(Vec<&'a str>, Vec<&'a str>),
    Sync(&'a str),
    /// A ping, or credentials, which nothing here needs.
    Acknowledge,
    Close,
    Refuse(Failure),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Read {
    Stat,
    Data,
    Children,
    ChildrenAndStat,
}

/// The values are those on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    Unimplemented = -6,
    NoNode = -101,
    AuthenticationFailed = -115,
    ReadOnly = -119,
}

/// The values are those on the wire.
#[derive(Clone, Copy)]
pub(super) enum Event {
    DataChanged = 3,
    ChildrenChanged = 4,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Znode {
    pub(super) data: Vec<u8>,
    pub(super) children: Vec<String>,
}

pub(crate) fn decode_connect(mut bytes: &[u8]) -> Option<Connect> {
    let (version, _last_zxid) = (bytes.try_get_i32().ok()?, bytes.try_get_i64().ok()?);
    let timeout = Duration::from_millis(bytes.try_get_u32().ok()?.into());
    let session_id = bytes.try_get_i64().ok()?;
    (version == 0).then_some(Connect { timeout, session_id })
}

/// Returns the request with its `xid`.
pub(crate) fn decode_request(mut bytes: &[u8]) -> Option<(i32, Request<'_>)> {
    let (xid, operation, rest) = (bytes.try_get_i32().ok()?, bytes.try_get_i32().ok()?, &mut bytes);
    let request = match operation {
        3 => Request::Read(Read::Stat, text(rest)?),
        4 => Request::Read(Read::Data, text(rest)?),
        8 => Request::Read(Read::Children, text(rest)?),
        12 => Request::Read(Read::ChildrenAndStat, text(rest)?),
        9 => Request::Sync(text(rest)?),
        11 | 100 => Request::Acknowledge,
        -11 => Request::Close,
        101 | 105 => {
            rest.try_get_i64().ok()?;
            let (data, _absent, children) = (texts(rest)?, texts(rest)?, texts(rest)?);
            Request::SetWatches(data, children)
        }
        102 => Request::Refuse(Failure::AuthenticationFailed),
        // The kinds of create, delete, setData, setACL, multi and reconfig.
        1 | 2 | 5 | 7 | 14 | 15 | 16 | 19 | 20 | 21 => Request::Refuse(Failure::ReadOnly),
        _ => Request::Refuse(Failure::Unimplemented),
    };
    Some((xid, request))
}

pub(super) fn session(timeout: Duration, session_id: i64) -> Vec<u8> {
    frame(|out| {
        out.put_i32(0);
        out.put_i32(timeout.as_millis() as i32);
        out.put_i64(session_id);
        put_bytes(out, &[0; 16]);
        out.put_u8(0);
    })
}

/// A successful response, whose result `write` appends.
pub(super) fn success(xid: i32, write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    response(xid, 0, write)
}

pub(super) fn failure(xid: i32, failure: Failure) -> Vec<u8> {
    response(xid, failure as i32, |_| {})
}

pub(super) fn notification(event: Event, path: &str) -> Vec<u8> {
    success(NOTIFICATION_XID, |out| {
        out.put_i32(event as i32);
        out.put_i32(STATE_CONNECTED);
        put_bytes(out, path.as_bytes());
    })
}

pub(super) fn put_znode(out: &mut Vec<u8>, read: Read, znode: &Znode) {
    match read {
        Read::Stat => {}
        Read::Data => put_bytes(out, &znode.data),
        Read::Children | Read::ChildrenAndStat => {
            out.put_i32(znode.children.len() as i32);
            znode.children.iter().for_each(|it| put_bytes(out, it.as_bytes()));
        }
    }
    if read != Read::Children {
        // The transactions of its creation and its last change, two times, three versions and an owner.
        out.put_i64(ZXID);
        out.put_i64(ZXID);
        out.put_bytes(0, 2 * 8 + 3 * 4 + 8);
        out.put_i32(znode.data.len() as i32);
        out.put_i32(znode.children.len() as i32);
        out.put_i64(ZXID);
    }
}

pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_i32(bytes.len() as i32);
    out.extend_from_slice(bytes);
}

fn response(xid: i32, error: i32, write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    frame(|out| {
        out.put_i32(xid);
        out.put_i64(ZXID);
        out.put_i32(error);
        write(out);
    })
}

fn frame(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = vec![0; 4];
    write(&mut out);
    let length = out.len() as u32 - 4;
    out[..4].copy_from_slice(&length.to_be_bytes());
    out
}

fn text<'a>(bytes: &mut &'a [u8]) -> Option<&'a str> {
    let length = usize::try_from(bytes.try_get_i32().ok()?).ok()?;
    str::from_utf8(bytes.split_off(..length)?).ok()
}

fn texts<'a>(bytes: &mut &'a [u8]) -> Option<Vec<&'a str>> {
    let mut texts = Vec::new();
    for _ in 0..bytes.try_get_i32().ok()? {
        texts.push(text(bytes)?);
    }
    Some(texts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ping_is_answered_as_drawn() {
        let ping = hex::decode("fffffffe0000000b").unwrap();
        assert_eq!(decode_request(&ping), Some((-2, Request::Acknowledge)));
        let response = hex::encode(success(-2, |_| {}));
        assert_eq!(response, "00000010fffffffe000000000000000100000000");
    }

    #[test]
    fn reads_are_decoded_and_writes_are_refused() {
        let request = |operation| [&[0, 0, 0, 7, 0, 0, 0, operation, 0, 0, 0, 2][..], b"/a\x01"].concat();
        assert_eq!(decode_request(&request(4)), Some((7, Request::Read(Read::Data, "/a"))));
        assert_eq!(decode_request(&request(4)[..13]), None);
        let refusal = Some((7, Request::Refuse(Failure::ReadOnly)));
        assert_eq!(decode_request(&request(1)), refusal);
    }

    #[test]
    fn a_stat_has_68_bytes() {
        let mut out = Vec::new();
        put_znode(&mut out, Read::Stat, &Znode::default());
        assert_eq!(out.len(), 68);
    }
}
