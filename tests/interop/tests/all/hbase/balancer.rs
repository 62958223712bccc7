//! A load balancer that loses responses: it closes a connection after a gateway has answered.
//!
//! Each connection goes to the next gateway, so a retry often reaches another gateway than the first attempt did.

use anyhow::Result;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tidemark_harness::LoopbackNet;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// Every so many responses, one is lost. A prime, so that the losses do not follow the cycle of a client's requests.
const PERIOD: usize = 23;

/// Dropping it closes all connections.
pub struct Balancer {
    net: LoopbackNet,
    responses: Arc<AtomicUsize>,
    tasks: JoinSet<()>,
}

impl Balancer {
    /// Reserves an address, which the gateways must know before they start.
    pub fn new() -> Result<Balancer> {
        Ok(Balancer {
            net: LoopbackNet::claim()?,
            responses: Arc::default(),
            tasks: JoinSet::new(),
        })
    }

    pub fn address(&self) -> String {
        format!("{}:16020", self.net.ip(1))
    }

    pub fn lost_responses(&self) -> usize {
        self.responses.load(Ordering::Relaxed) / PERIOD
    }

    /// Starts forwarding to those of the gateways that are running.
    pub async fn serve(&mut self, mut gateways: Vec<String>) -> Result<()> {
        let (listener, responses) = (TcpListener::bind(self.address()).await?, self.responses.clone());
        self.tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                gateways.rotate_left(1);
                connections.spawn(forward(client, gateways.clone(), responses.clone()));
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(())
    }
}

async fn forward(mut client: TcpStream, gateways: Vec<String>, responses: Arc<AtomicUsize>) -> Result<()> {
    let addresses = gateways.iter().map(|address| address.parse());
    let addresses: Vec<std::net::SocketAddr> = addresses.collect::<Result<_, _>>()?;
    let mut gateway = TcpStream::connect(&addresses[..]).await?;
    client.set_nodelay(true)?;
    gateway.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_gateway, mut to_gateway)) = (client.split(), gateway.split());
    let answer = async {
        let mut buffer = vec![0; 1 << 16];
        loop {
            let length = from_gateway.read(&mut buffer).await?;
            if length == 0 || responses.fetch_add(1, Ordering::Relaxed) % PERIOD == PERIOD - 1 {
                return anyhow::Ok(());
            }
            to_client.write_all(&buffer[..length]).await?;
        }
    };
    tokio::select! {
        copied = tokio::io::copy(&mut from_client, &mut to_gateway) => Ok(copied.map(drop)?),
        answered = answer => answered,
    }
}
