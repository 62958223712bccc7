//! The policy against a stand-in for Blob Storage that misbehaves on demand.

use super::*;
use object_store::azure::{MicrosoftAzure, MicrosoftAzureBuilder};
use object_store::{ObjectStoreExt, PutPayload};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

const SILENCE: Duration = Duration::from_millis(300);

#[derive(Clone, Copy)]
enum Reply {
    Status(u16),
    Close,
    Silence,
    /// Takes longer than `SILENCE` to read the body.
    Slow,
}

struct Blobs {
    store: MicrosoftAzure,
    requests: Arc<AtomicUsize>,
}

impl Blobs {
    /// Gives these replies, and then stores everything.
    async fn start(replies: Vec<Reply>, silence_max: Duration) -> Blobs {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut retry = config();
        retry.backoff.init_backoff = Duration::from_millis(1);
        retry.backoff.max_backoff = Duration::from_millis(2);
        let store = MicrosoftAzureBuilder::new()
            .with_account("test")
            .with_container_name("lake")
            .with_access_key("ZHVtbXk=")
            .with_endpoint(format!("http://{}/test", listener.local_addr().unwrap()))
            .with_allow_http(true)
            .with_retry(retry)
            .with_http_connector(Connector { silence_max });
        let requests = Arc::new(AtomicUsize::new(0));
        let counter = requests.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let reply = replies.get(counter.fetch_add(1, Ordering::Relaxed)).copied();
                tokio::spawn(serve(stream, reply.unwrap_or(Reply::Status(201))));
            }
        });
        Blobs {
            store: store.build().unwrap(),
            requests,
        }
    }

    async fn put(&self, bytes: usize) -> object_store::Result<()> {
        let payload = PutPayload::from(vec![0; bytes]);
        self.store.put(&"blob".into(), payload).await.map(drop)
    }

    fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }
}

async fn serve(stream: TcpStream, reply: Reply) -> std::io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut length = 0;
    let mut line = String::new();
    while stream.read_line(&mut line).await? > "\r\n".len() {
        if let Some(value) = line.strip_prefix("content-length:") {
            length = value.trim().parse().unwrap();
        }
        line.clear();
    }
    if matches!(reply, Reply::Slow) {
        tokio::time::sleep(2 * SILENCE).await;
    }
    stream.read_exact(&mut vec![0; length]).await?;
    let status = match reply {
        Reply::Status(status) => status,
        Reply::Slow => 201,
        Reply::Close => return Ok(()),
        Reply::Silence => std::future::pending().await,
    };
    let response = format!("HTTP/1.1 {status} X\r\nETag: \"1\"\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    stream.write_all(response.as_bytes()).await
}

#[tokio::test]
async fn a_store_that_has_responded_is_retried_whatever_the_count() {
    let blobs = Blobs::start([[Reply::Status(503); 20], [Reply::Close; 20]].concat(), SILENCE_MAX).await;
    blobs.put(1).await.unwrap();
    assert_eq!(blobs.requests(), 41);
}

#[tokio::test]
async fn a_wrong_address_or_credential_fails_soon() {
    for (reply, attempts) in [(Reply::Close, UNANSWERED_ATTEMPTS_MAX), (Reply::Status(403), 1)] {
        let blobs = Blobs::start(vec![reply; 20], SILENCE_MAX).await;
        blobs.put(1).await.unwrap_err();
        assert_eq!(blobs.requests(), attempts as usize);
    }
}

#[tokio::test]
async fn silence_times_out_and_a_slow_upload_does_not() {
    let blobs = Blobs::start(vec![Reply::Slow, Reply::Silence], SILENCE).await;
    blobs.put(4 << 20).await.unwrap();
    assert_eq!(blobs.requests(), 1);
    blobs.put(1).await.unwrap();
    assert!(blobs.requests() >= 3);
}
