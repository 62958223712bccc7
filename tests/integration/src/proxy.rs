//! A TCP proxy between regions. It limits bandwidth, counts bytes, balances, and can be cut or redirected.

use anyhow::Result;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, watch};
use tokio::task::{JoinHandle, JoinSet};

/// A running proxy. Dropping it closes its connections.
#[derive(Debug)]
pub struct Proxy {
    address: String,
    targets: watch::Sender<Vec<String>>,
    wire: Arc<Wire>,
    task: JoinHandle<()>,
}

/// The path towards the target, which all connections share. Responses are not limited.
#[derive(Debug)]
struct Wire {
    bytes_per_second: u32,
    in_use: Mutex<()>,
    bytes: AtomicU64,
    is_cut: watch::Sender<bool>,
}

impl Proxy {
    /// Starts forwarding to `target`.
    pub async fn start(target: &str, bytes_per_second: u32) -> Result<Proxy> {
        Proxy::balance(vec![target.to_owned()], bytes_per_second).await
    }

    /// Starts forwarding each connection to the next of `targets`.
    pub async fn balance(targets: Vec<String>, bytes_per_second: u32) -> Result<Proxy> {
        assert!(!targets.is_empty(), "a proxy needs a target");
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let targets = watch::Sender::new(targets);
        let wire = Arc::new(Wire {
            bytes_per_second,
            in_use: Mutex::new(()),
            bytes: AtomicU64::new(0),
            is_cut: watch::Sender::new(false),
        });
        Ok(Proxy {
            address: listener.local_addr()?.to_string(),
            task: tokio::spawn(serve(listener, targets.subscribe(), wire.clone())),
            targets,
            wire,
        })
    }

    /// The address that the proxy listens on.
    pub fn address(&self) -> String {
        self.address.clone()
    }

    /// Closes all connections and forwards new ones to `target`.
    pub fn redirect(&self, target: &str) {
        self.targets.send_replace(vec![target.to_owned()]);
    }

    /// Holds back all bytes towards the target without closing a connection, or lets them pass again.
    pub fn set_cut(&self, is_cut: bool) {
        self.wire.is_cut.send_replace(is_cut);
    }

    /// The bytes forwarded towards the target so far.
    pub fn bytes(&self) -> u64 {
        self.wire.bytes.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(listener: TcpListener, mut targets: watch::Receiver<Vec<String>>, wire: Arc<Wire>) {
    let mut connections = JoinSet::new();
    let mut turn = 0;
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((near, _)) = accepted else { return };
                let current = targets.borrow().clone();
                turn = (turn + 1) % current.len();
                connections.spawn(forward(near, current[turn].clone(), wire.clone()));
            }
            Ok(()) = targets.changed() => connections.abort_all(),
            Some(_) = connections.join_next() => {}
        }
    }
}

/// Forwards one connection until either end closes it.
async fn forward(mut near: TcpStream, target: String, wire: Arc<Wire>) -> Result<()> {
    let mut far = TcpStream::connect(target).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (near.split(), far.split());
    let requests = async {
        let mut buffer = [0; 8 << 10];
        loop {
            let length = from_near.read(&mut buffer).await?;
            if length == 0 {
                return std::io::Result::Ok(0);
            }
            wire.transmit(length as u64).await;
            to_far.write_all(&buffer[..length]).await?;
        }
    };
    tokio::select! {
        ended = requests => ended?,
        ended = tokio::io::copy(&mut from_far, &mut to_near) => ended?,
    };
    Ok(())
}

impl Wire {
    async fn transmit(&self, bytes: u64) {
        drop(self.is_cut.subscribe().wait_for(|is_cut| !is_cut).await);
        // The lock is fair, so connections take turns.
        let _turn = self.in_use.lock().await;
        tokio::time::sleep(Duration::from_secs(bytes) / self.bytes_per_second).await;
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}
