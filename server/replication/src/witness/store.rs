//! The objects in a witness. Each is created once, and never changed or deleted.
//!
//! ```text
//! tidemark-witness                     the marker: a random ID of the store
//! HISTORY/EPOCH-TOKEN-REVISION         a term that was contested or closed: the winner's cluster ID
//! checks/ID-N                          the races of a set-up
//! checks/REGION-MINUTE                 shows that the region can still create objects
//! ```
//! The marker is the oldest object. A store that has expired or lost objects, or another store behind the same URL,
//! lacks it and decides nothing.

use async_trait::async_trait;
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_catalog::{Term, TermId, Witness};
use tidemark_runtime::mutant;

const MARKER: &str = "tidemark-witness";
/// The timeout of a probe or a decision.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A request that takes this long is sent a second time, because an owner has only about 3 s to win.
const HEDGE_AFTER: Duration = Duration::from_secs(1);
const SET_UP_TIMEOUT: Duration = Duration::from_secs(20);
const RACES: usize = 3;
const RACERS: usize = 4;
/// How many stores stay open.
const STORES_MAX: usize = 64;

/// A location in object storage. Errors are messages for the operator.
#[async_trait]
pub trait WitnessStore: Send + Sync {
    /// The content of an object; `None` if there is none.
    async fn get(&self, name: &str) -> std::result::Result<Option<String>, String>;
    /// Creates an object atomically and durably. Returns false if it exists. After an error it may still appear.
    async fn create(&self, name: &str, content: &str) -> std::result::Result<bool, String>;
}

/// Opens the store at a URL, without a request. Its error must not repeat the URL, which may contain a secret.
pub type OpenWitness = Arc<dyn Fn(&str) -> std::result::Result<Arc<dyn WitnessStore>, String> + Send + Sync>;

type Outcome<T> = std::result::Result<T, String>;

/// The open stores, by URL.
pub(crate) struct Stores {
    open: OpenWitness,
    known: Mutex<BTreeMap<String, Arc<dyn WitnessStore>>>,
}

impl Stores {
    pub(super) fn new(open: OpenWitness) -> Stores {
        Stores {
            open,
            known: Mutex::default(),
        }
    }

    fn store(&self, url: &str) -> Outcome<Arc<dyn WitnessStore>> {
        let mut known = self.known.lock();
        if let Some(store) = known.get(url) {
            return Ok(store.clone());
        }
        let store = (self.open)(url)?;
        if known.len() >= STORES_MAX {
            known.pop_first();
        }
        known.insert(url.to_owned(), store.clone());
        Ok(store)
    }

    /// Tests that a store creates objects atomically, and returns its ID. A new store gets `random` as its ID.
    pub(crate) async fn set_up(&self, url: &str, random: u64) -> Result<String> {
        let id = format!("{random:016x}");
        let tested = within(SET_UP_TIMEOUT, async {
            let store = self.store(url)?;
            for number in 0..RACES {
                race(&*store, &format!("checks/{id}-{number}")).await?;
            }
            first_content(&*store, MARKER, &id).await
        });
        tested.await.map_err(unusable)
    }

    /// Checks that the store is the witness. With the name of a `check`, also that it creates that object only once.
    /// A store that is full still refuses to create an existing object in the usual way, so that alone proves nothing.
    pub(super) async fn probe(&self, witness: &Witness, check: Option<String>) -> Outcome<()> {
        within(TIMEOUT, async {
            let store = self.identified(witness).await?;
            if let Some(name) = check.map(|check| format!("checks/{check}"))
                && store.create(&name, "").await?
                && store.create(&name, "").await?
            {
                return Err(NOT_ATOMIC.to_owned());
            }
            Ok(())
        })
        .await
    }

    /// Returns whether the cluster `here` has won the term. At most one cluster ever does (INV-114).
    pub(super) async fn contend(&self, history: &str, term: &Term, here: &str) -> Result<bool> {
        let TermId { epoch, token, revision } = term.id;
        let name = &format!("{history}/{epoch}-{token}-{revision}");
        let attempt = |delay| async move {
            tokio::time::sleep(delay).await;
            first_content(&*self.identified(&term.witness).await?, name, here).await
        };
        let hedged = async {
            tokio::select! {
                biased;
                winner = attempt(Duration::ZERO) => winner,
                winner = attempt(HEDGE_AFTER) => winner,
            }
        };
        Ok(within(TIMEOUT, hedged).await.map_err(unusable)? == here)
    }

    async fn identified(&self, witness: &Witness) -> Outcome<Arc<dyn WitnessStore>> {
        let store = self.store(&witness.url)?;
        if store.get(MARKER).await?.as_ref() == Some(&witness.store_id) {
            return Ok(store);
        }
        Err(format!(
            "its object {MARKER} is missing or has changed, so it is another store or has lost objects"
        ))
    }
}

const NOT_ATOMIC: &str = "it does not create objects atomically: two conditional puts of one object succeeded";

/// Creates an object unless it exists, and returns its content.
async fn first_content(store: &dyn WitnessStore, name: &str, content: &str) -> Outcome<String> {
    let created = store.create(name, content).await;
    if created == Ok(true) || (created.is_ok() && mutant!(WitnessNotRead)) {
        return Ok(content.to_owned());
    }
    // Whatever the error, the object may be that of an earlier attempt.
    let missing = || {
        created
            .err()
            .unwrap_or_else(|| "an object that exists cannot be read yet".to_owned())
    };
    store.get(name).await?.ok_or_else(missing)
}

/// Has several writers create one object at once, and another one afterwards.
async fn race(store: &dyn WitnessStore, name: &str) -> Outcome<()> {
    let contents: Vec<String> = (0..=RACERS).map(|racer| racer.to_string()).collect();
    let mut results = join_all(contents[..RACERS].iter().map(|content| store.create(name, content))).await;
    // Losers of the race may get any error, but the last writer must get an answer.
    results.push(Ok(store.create(name, &contents[RACERS]).await?));
    let stored = store.get(name).await?.ok_or("an object that exists cannot be read")?;
    let is_overwritten = contents
        .iter()
        .zip(results)
        .any(|(content, result)| result == Ok(true) && *content != stored);
    if is_overwritten {
        Err(NOT_ATOMIC.to_owned())
    } else {
        Ok(())
    }
}

async fn within<T>(timeout: Duration, work: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    let outcome = tokio::time::timeout(timeout, work).await;
    outcome.unwrap_or_else(|_| Err(format!("it did not respond within {timeout:?}")))
}

fn unusable(cause: String) -> Error {
    Error::new(
        ErrorKind::FailedPrecondition,
        Reason::WitnessUnusable,
        format!("the witness cannot be used: {cause}"),
    )
    .action("check the URL, the credentials in the nodes' environment, and that the store supports conditional puts")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::witness::decide::tests::term;
    use tidemark_catalog::TermPhase;

    #[derive(Clone, Copy, Default, PartialEq)]
    enum Flaw {
        #[default]
        None,
        IgnoresCondition,
        ChecksBeforeWriting,
        LosesResponses,
        Full,
    }

    #[derive(Default)]
    struct Fake(Mutex<BTreeMap<String, String>>, Mutex<Flaw>);

    #[async_trait]
    impl WitnessStore for Fake {
        async fn get(&self, name: &str) -> Outcome<Option<String>> {
            Ok(self.0.lock().get(name).cloned())
        }

        async fn create(&self, name: &str, content: &str) -> Outcome<bool> {
            let flaw = *self.1.lock();
            let is_new = flaw == Flaw::IgnoresCondition || !self.0.lock().contains_key(name);
            if flaw == Flaw::Full && is_new {
                return Err("no space".to_owned());
            }
            if flaw == Flaw::ChecksBeforeWriting {
                tokio::task::yield_now().await;
            }
            self.0
                .lock()
                .extend(is_new.then(|| (name.to_owned(), content.to_owned())));
            if flaw == Flaw::LosesResponses {
                Err("reset".to_owned())
            } else {
                Ok(is_new)
            }
        }
    }

    fn stores(flaw: Flaw) -> (Arc<Fake>, Stores) {
        let fake = Arc::new(Fake(Mutex::default(), Mutex::new(flaw)));
        (fake.clone(), Stores::new(Arc::new(move |_| Ok(fake.clone()))))
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_without_atomic_creation_is_rejected() {
        for flaw in [Flaw::IgnoresCondition, Flaw::ChecksBeforeWriting] {
            let error = stores(flaw).1.set_up("url", 1).await.unwrap_err();
            assert!(error.message().contains(NOT_ATOMIC), "{error}");
        }
    }

    /// INV-114.
    #[tokio::test(start_paused = true)]
    async fn a_term_has_one_winner() {
        let ((fake, stores), mut term) = (stores(Flaw::None), term(1, TermPhase::Closing));
        term.witness.store_id = stores.set_up("url", 1).await.unwrap();
        for flaw in [Flaw::LosesResponses, Flaw::None] {
            *fake.1.lock() = flaw;
            assert!(stores.contend("h", &term, "east").await.unwrap());
            assert!(!stores.contend("h", &term, "west").await.unwrap(), "two winners");
        }
        assert_eq!(stores.set_up("url", 2).await.unwrap(), term.witness.store_id);
        for flaw in [Flaw::Full, Flaw::IgnoresCondition, Flaw::None] {
            *fake.1.lock() = flaw;
            assert_eq!(
                stores.probe(&term.witness, Some("east-1".to_owned())).await.is_ok(),
                flaw == Flaw::None
            );
        }
        fake.0.lock().clear();
        assert!(
            stores.contend("h", &term, "west").await.is_err(),
            "an emptied store has decided"
        );
    }
}
