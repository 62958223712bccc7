//! Stands in for ZooKeeper, so that `hbase.zookeeper.quorum` can name gateways.
//!
//! Each gateway answers with its own address. A client that loses its gateway reconnects to another one in the quorum,
//! and finds everything there. Sessions hold no state, so any gateway resumes any session.

mod tree;
pub(crate) mod wire;

use crate::access::Access;
use crate::health::Health;
use crate::limits::{
    HANDSHAKE_TIMEOUT, ZOOKEEPER_REQUEST_BYTES_MAX, ZOOKEEPER_SESSION_TIMEOUT_MAX, ZOOKEEPER_SESSION_TIMEOUT_MIN,
};
use crate::names::TableName;
use crate::pb;
use crate::pb::table_state::State;
use crate::rpc::frame;
use std::io;
use std::sync::Arc;
use tidemark_serving::Accepted;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tree::Tree;
use wire::{Event, Failure, Request, Znode};

/// What the ZooKeeper connections share.
pub(crate) struct Server {
    parent: String,
    access: Arc<Access>,
    health: Health,
}

impl Server {
    pub(crate) fn new(parent: String, access: Arc<Access>, health: Health) -> Server {
        Server { parent, access, health }
    }

    /// Serves one connection. Closing it is the way to send the client to another gateway.
    pub(crate) async fn serve(self: Arc<Self>, socket: TcpStream, accepted: Accepted) -> io::Result<()> {
        let ended = accepted.stop.run_until_cancelled(self.run(socket)).await;
        ended.unwrap_or(Ok(()))
    }

    async fn run(&self, mut socket: TcpStream) -> io::Result<()> {
        let cluster_id = self.health.cluster_id().map_err(io::Error::other)?;
        let tree = Tree::new(&self.parent, &self.access.server, cluster_id);
        let connect = timeout(HANDSHAKE_TIMEOUT, frame::read(&mut socket, ZOOKEEPER_REQUEST_BYTES_MAX)).await??;
        let connect = wire::decode_connect(&connect).ok_or(io::ErrorKind::InvalidData)?;
        let limit = (connect.timeout).clamp(ZOOKEEPER_SESSION_TIMEOUT_MIN, ZOOKEEPER_SESSION_TIMEOUT_MAX);
        let session_id = match connect.session_id {
            0 => rand::random_range(1..i64::MAX),
            resumed => resumed,
        };
        timeout(limit, socket.write_all(&wire::session(limit, session_id))).await??;
        while timeout(limit, self.exchange(&mut socket, &tree)).await?? {}
        Ok(())
    }

    /// Answers one request, and returns whether the session goes on.
    async fn exchange(&self, socket: &mut TcpStream, tree: &Tree) -> io::Result<bool> {
        let request = frame::read(socket, ZOOKEEPER_REQUEST_BYTES_MAX).await?;
        self.health.cluster_id().map_err(io::Error::other)?;
        let (xid, request) = wire::decode_request(&request).ok_or(io::ErrorKind::InvalidData)?;
        let response = match &request {
            Request::Read(read, path) => match self.znode(tree, path).await? {
                Some(znode) => wire::success(xid, |out| wire::put_znode(out, *read, &znode)),
                None => wire::failure(xid, Failure::NoNode),
            },
            // The watches may have been set on another gateway, whose znodes were different.
            Request::SetWatches(data, children) => {
                let data = data.iter().map(|path| wire::notification(Event::DataChanged, path));
                let children = children.iter().map(|it| wire::notification(Event::ChildrenChanged, it));
                data.chain(children)
                    .chain([wire::success(xid, |_| {})])
                    .flatten()
                    .collect()
            }
            Request::Sync(path) => wire::success(xid, |out| wire::put_bytes(out, path.as_bytes())),
            Request::Acknowledge | Request::Close => wire::success(xid, |_| {}),
            Request::Refuse(failure) => wire::failure(xid, *failure),
        };
        socket.write_all(&response).await?;
        Ok(request != Request::Close)
    }

    async fn znode(&self, tree: &Tree, path: &str) -> io::Result<Option<Znode>> {
        let relative = path.strip_prefix(&self.parent);
        let Some(table) = relative.and_then(|rest| rest.strip_prefix("/table/")) else {
            return Ok(tree.get(path));
        };
        Ok(self.table_state(table).await?.map(|state| Znode {
            data: tree::contents(&pb::TableState { state: state.into() }),
            children: Vec::new(),
        }))
    }

    /// Clients before 2.0 read this here. They have no TLS, so a gateway that requires it reveals no table.
    async fn table_state(&self, table: &str) -> io::Result<Option<State>> {
        let gateway = self.access.identify(None).ok().and_then(|identity| identity.gateway());
        let (Some(gateway), Ok(name)) = (gateway, table.parse::<TableName>()) else {
            return Ok(None);
        };
        match gateway.catalog.is_disabled(&name).await {
            Ok(is_disabled) => Ok(Some(if is_disabled { State::Disabled } else { State::Enabled })),
            Err(exception) if exception.class.is_retryable() => Err(io::Error::other(exception)),
            // The client's next call fails for the same reason, and can say so.
            Err(_) => Ok(None),
        }
    }
}
