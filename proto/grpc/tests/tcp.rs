//! Connections by name, with a name service whose answers the tests control.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidemark_proto::tcp::Resolver;

const NAME: &str = "node.example:7311";

type Answer = io::Result<Vec<SocketAddr>>;

/// A resolver whose lookups block until an answer is sent, and the number of lookups that have started.
fn scripted() -> (Resolver, SyncSender<Answer>, Arc<AtomicUsize>) {
    let (answers, queue) = sync_channel::<Answer>(8);
    let (queue, lookups) = (Mutex::new(queue), Arc::new(AtomicUsize::new(0)));
    let started = lookups.clone();
    let resolver = Resolver::new(move |_| {
        started.fetch_add(1, Ordering::SeqCst);
        let answer = queue.lock().expect("no lookup panics").recv();
        answer.map_err(io::Error::other)?
    });
    (resolver, answers, lookups)
}

fn listener() -> io::Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

async fn reached(resolver: &Resolver) -> io::Result<SocketAddr> {
    resolver.connect(NAME).await?.peer_addr()
}

#[tokio::test]
async fn a_name_is_followed_from_its_first_address_to_the_next() {
    let (resolver, answers, _) = scripted();
    let ((_old, old), (_new, new)) = (listener().unwrap(), listener().unwrap());
    answers.send(Err(io::Error::other("unknown name"))).unwrap();
    let error = reached(&resolver).await.unwrap_err();
    assert_eq!(error.to_string(), "cannot resolve node.example:7311: unknown name");
    answers.send(Ok(vec![old])).unwrap();
    assert_eq!(reached(&resolver).await.unwrap(), old);
    assert_eq!(resolver.revision(NAME), 0);
    answers.send(Ok(vec![new])).unwrap();
    // On a busy machine, the lookup may be too slow for the first attempts.
    let followed = async { while reached(&resolver).await.unwrap() != new {} };
    tokio::time::timeout(Duration::from_secs(60), followed).await.unwrap();
    assert_eq!(resolver.revision(NAME), 1);
}

#[tokio::test]
async fn a_slow_name_service_takes_one_thread_and_its_late_answer_is_used() {
    let (resolver, answers, lookups) = scripted();
    let (_node, node) = listener().unwrap();
    for _ in 0..20 {
        let attempt = tokio::time::timeout(Duration::from_millis(1), reached(&resolver));
        assert!(attempt.await.is_err());
    }
    assert!(lookups.load(Ordering::SeqCst) <= 1);
    answers.send(Ok(vec![node])).unwrap();
    // The later lookups hang, and then fail.
    for _ in 0..2 {
        assert_eq!(reached(&resolver).await.unwrap(), node);
    }
    drop(answers);
    for _ in 0..2 {
        assert_eq!(reached(&resolver).await.unwrap(), node);
    }
}

#[tokio::test]
async fn the_addresses_of_a_name_take_turns_and_a_dead_one_is_skipped() {
    let ((_a, a), (_b, b)) = (listener().unwrap(), listener().unwrap());
    let resolver = Resolver::new(move |_| Ok(vec![SocketAddr::from(([127, 0, 0, 1], 1)), a, b]));
    let mut seen = BTreeSet::new();
    for _ in 0..6 {
        seen.insert(reached(&resolver).await.unwrap());
    }
    assert_eq!(seen, BTreeSet::from([a, b]));
}
