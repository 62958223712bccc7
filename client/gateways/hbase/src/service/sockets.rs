//! Binds the ports, and decides which address clients are sent to.

use crate::arguments::{Address, Serving};
use crate::pb;
use anyhow::{Context, Result, ensure};
use std::net::IpAddr;
use tokio::net::TcpListener;

const REGION_SERVER_PORT: u16 = 16_020;
const MASTER_PORT: u16 = 16_000;
const ZOOKEEPER_PORT: u16 = 2_181;

/// The sockets of each listener. One that is turned off has none.
pub(super) struct Sockets {
    pub(super) rpc: Vec<TcpListener>,
    pub(super) zookeeper: Vec<TcpListener>,
    pub(super) metrics: Vec<TcpListener>,
    /// This process as it is advertised.
    pub(super) server: pb::ServerName,
}

impl Sockets {
    pub(super) async fn bind(serving: &Serving) -> Result<Sockets> {
        let usual = [REGION_SERVER_PORT, MASTER_PORT].map(Address::loopback);
        let listen = if serving.listen.is_empty() {
            &usual[..]
        } else {
            &serving.listen
        };
        let may_expose = serving.tls_ca.is_some() || serving.insecure;
        let rpc = bind_all("--listen", listen, may_expose).await?;
        let zookeeper = serving.zookeeper_listen.clone();
        let zookeeper = zookeeper.or((!serving.no_zookeeper).then(|| Address::loopback(ZOOKEEPER_PORT)));
        let first = Address {
            host: listen[0].host.clone(),
            port: rpc[0].local_addr()?.port(),
        };
        let advertised = serving.advertise.as_ref().unwrap_or(&first);
        ensure!(
            advertised.port != 0 && !advertised.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()),
            "clients cannot connect to {advertised}; give --advertise an address at which they reach this process"
        );
        Ok(Sockets {
            rpc,
            zookeeper: bind_all("--zookeeper-listen", zookeeper.as_slice(), may_expose).await?,
            metrics: bind_all("--metrics-listen", serving.metrics_listen.as_slice(), true).await?,
            server: server_name(advertised, jiff::Timestamp::now().as_millisecond().unsigned_abs()),
        })
    }
}

pub(super) fn server_name(address: &Address, start_code: u64) -> pb::ServerName {
    pb::ServerName {
        host_name: address.host.clone(),
        port: Some(address.port.into()),
        start_code: Some(start_code),
    }
}

async fn bind_all(flag: &str, addresses: &[Address], may_expose: bool) -> Result<Vec<TcpListener>> {
    let mut sockets = Vec::new();
    for address in addresses {
        let failed = || format!("cannot listen on {address}; change {flag}");
        let resolved = tokio::net::lookup_host((address.host.as_str(), address.port)).await;
        // Java prefers IPv4 when a name has both kinds of address.
        let resolved = resolved.with_context(failed)?.min_by_key(|it| it.is_ipv6());
        let resolved = resolved.with_context(failed)?;
        ensure!(
            resolved.ip().is_loopback() || may_expose,
            "{flag} is {address}, which other machines can reach, and TLS is off; give --tls-ca, --tls-cert and \
             --identities, bind loopback, or pass --insecure if the network is trusted"
        );
        let socket = tidemark_serving::bind(resolved).with_context(failed)?;
        tracing::info!(listener = %flag, address = %socket.local_addr()?, "listening");
        sockets.push(socket);
    }
    Ok(sockets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn exposing_plaintext_needs_consent_and_an_address_to_advertise() {
        let mut serving = Serving {
            listen: vec!["0.0.0.0:0".parse().unwrap()],
            no_zookeeper: true,
            ..Serving::default()
        };
        let problem = async |serving: &Serving| Sockets::bind(serving).await.err().unwrap().to_string();
        assert!(problem(&serving).await.contains("--insecure"));
        serving.insecure = true;
        assert!(problem(&serving).await.contains("--advertise"));
        serving.listen = vec![Address::loopback(0)];
        let sockets = Sockets::bind(&serving).await.unwrap();
        let port = sockets.rpc[0].local_addr().unwrap().port();
        assert_eq!(sockets.server.port(), u32::from(port));
    }
}
