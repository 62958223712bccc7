//! Serves a fake node's gRPC services on sockets or in memory.

use super::Node;
use futures::Stream;
use futures::future::BoxFuture;
use std::io;
use tidemark_proto::{Accepted, ByteStream, Dial, v1};

impl Node {
    pub(super) async fn serve(self, incoming: impl Stream<Item = io::Result<Accepted>>) {
        let served = tonic::transport::Server::builder()
            .layer(tonic::service::InterceptorLayer::new(self.clone()))
            .add_service(v1::data_server::DataServer::new(self.clone()).max_decoding_message_size(24 << 20))
            .add_service(v1::tables_server::TablesServer::new(self.clone()))
            .add_service(v1::replication_server::ReplicationServer::new(self.clone()))
            .add_service(v1::cluster_server::ClusterServer::new(self))
            .serve_with_incoming(incoming);
        served.await.unwrap();
    }
}

impl Dial for Node {
    fn dial(&self, _address: String) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        let (client, server) = tokio::io::duplex(1 << 20);
        tokio::spawn(
            self.clone()
                .serve(futures::stream::iter([Ok(Accepted(Box::new(server)))])),
        );
        Box::pin(async { Ok(Box::new(client) as Box<dyn ByteStream>) })
    }
}
