//! The objects in a witness.
//!
//! ```text
//! tidemark-witness            the marker: a random ID of the store
//! TABLE-HISTORY/owner         a table's `WitnessRecord`, as JSON
//! TABLE-HISTORY/standby-NAME  how far that region's copy has come: epoch, link token and watermark; then the time
//! checks/ID-N                 the races of a set-up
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
use tidemark_catalog::{SharedRecord, TableRecord, Witness, WitnessRecord};

const MARKER: &str = "tidemark-witness";
/// The timeout of a read, or of a change with its read.
const TIMEOUT: Duration = Duration::from_secs(4);
/// A read or a change that takes this long is tried a second time beside it, because a lease lasts only 3 s.
const HEDGE_AFTER: Duration = Duration::from_secs(1);
const SET_UP_TIMEOUT: Duration = Duration::from_secs(20);
const RACES: usize = 3;
const RACERS: usize = 4;
/// How many stores stay open.
const STORES_MAX: usize = 64;

/// An object in a witness.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WitnessObject {
    /// The object's content.
    pub content: String,
    /// What the store takes as the condition of a put. It changes whenever the content does.
    pub version: String,
}

/// A location in object storage. Errors are messages for the operator.
#[async_trait]
pub trait WitnessStore: Send + Sync {
    /// An object, after every put that has completed; `None` if there is none.
    async fn get(&self, name: &str) -> std::result::Result<Option<WitnessObject>, String>;
    /// Replaces this version of an object, or creates the object if no version is given, atomically and durably.
    /// Returns false if the condition does not hold. After an error the put may still take effect.
    async fn put(&self, name: &str, content: &str, version: Option<&str>) -> std::result::Result<bool, String>;
}

/// Opens the store at a URL, without a request. Its error must not repeat the URL, which may contain a secret.
pub type OpenWitness = Arc<dyn Fn(&str) -> std::result::Result<Arc<dyn WitnessStore>, String> + Send + Sync>;

pub(super) type Outcome<T> = std::result::Result<T, String>;

/// How far a standby's copy has come. A region that has started from old disks finds a greater mark than its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Mark {
    /// The ownership epoch.
    pub(super) epoch: u64,
    /// The token of the link with the owner, which a resync raises.
    pub(super) token: u64,
    /// The latest durable watermark of the owner's writes.
    pub(super) watermark_ms: u64,
}

/// The content of a standby's object: four numbers that are separated by spaces.
struct StoredMark {
    mark: Mark,
    written_ms: u64,
}

impl StoredMark {
    /// Missing numbers are 0.
    fn parse(content: Option<&str>) -> StoredMark {
        let mut words = content.unwrap_or_default().split_whitespace();
        let mut next = || words.next().and_then(|word| word.parse().ok()).unwrap_or(0);
        let mark = Mark {
            epoch: next(),
            token: next(),
            watermark_ms: next(),
        };
        StoredMark {
            mark,
            written_ms: next(),
        }
    }
}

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

    /// Tests that a store creates and replaces objects atomically, and returns its ID. A new store gets `random`.
    pub(crate) async fn set_up(&self, url: &str, random: u64) -> Result<String> {
        let id = format!("{random:016x}");
        let tested = within(SET_UP_TIMEOUT, async {
            let store = self.store(url)?;
            let races = (0..RACES).map(|number| race_twice(&*store, format!("checks/{id}-{number}")));
            join_all(races).await.into_iter().collect::<Outcome<()>>()?;
            // Whatever the error, the marker may be that of an earlier attempt.
            let created = store.put(MARKER, &id, None).await;
            let marker = store.get(MARKER).await?.map(|marker| marker.content);
            marker.ok_or_else(|| created.err().unwrap_or_else(|| NOT_READABLE.to_owned()))
        });
        tested.await.map_err(unusable)
    }

    /// Reads a table's record.
    pub(super) async fn record(&self, witness: &Witness, folder: &str) -> Outcome<Option<WitnessRecord>> {
        let name = &record_name(folder);
        let found = hedged(|| self.get(witness, name)).await?;
        found.map(|object| record_of(&object.content)).transpose()
    }

    /// Replaces a table's record with what `change` makes of it, unless another write comes first.
    pub(super) async fn change_record(
        &self,
        witness: &Witness,
        folder: &str,
        change: impl Fn(Option<&WitnessRecord>) -> Option<WitnessRecord>,
    ) -> Outcome<()> {
        let change = |content: Option<&str>| {
            let next = change(content.map(record_of).transpose()?.as_ref());
            Ok(next.map(|next| String::from_utf8_lossy(&next.to_json()).into_owned()))
        };
        let name = &record_name(folder);
        hedged(|| self.change(witness, name, &change)).await
    }

    /// Raises the mark of a standby to at least `mark`, and returns the earlier one. It always writes, to show that the
    /// region could store a claim.
    pub(super) async fn raise_mark(
        &self,
        witness: &Witness,
        folder: &str,
        standby: &str,
        mark: Mark,
        now_ms: u64,
    ) -> Outcome<Mark> {
        let mut earlier = Mark::default();
        let change = |content: Option<&str>| {
            earlier = StoredMark::parse(content).mark;
            let next = earlier.max(mark);
            Ok(Some(format!(
                "{} {} {} {now_ms}",
                next.epoch, next.token, next.watermark_ms
            )))
        };
        self.change(witness, &mark_name(folder, standby), change).await?;
        Ok(earlier)
    }

    /// When a standby has last written its mark, in milliseconds since the Unix epoch; 0 if it never has.
    pub(super) async fn marked_ms(&self, witness: &Witness, folder: &str, standby: &str) -> Outcome<u64> {
        let name = &mark_name(folder, standby);
        let found = hedged(|| self.get(witness, name)).await?;
        Ok(StoredMark::parse(found.as_ref().map(|object| &object.content[..])).written_ms)
    }

    async fn change(
        &self,
        witness: &Witness,
        name: &str,
        change: impl FnOnce(Option<&str>) -> Outcome<Option<String>>,
    ) -> Outcome<()> {
        within(TIMEOUT, async {
            let current = self.get(witness, name).await?;
            if let Some(next) = change(current.as_ref().map(|object| &object.content[..]))? {
                let version = current.as_ref().map(|object| &object.version[..]);
                self.store(&witness.url)?.put(name, &next, version).await?;
            }
            Ok(())
        })
        .await
    }

    /// The absence of an object counts only in a store that has the marker.
    async fn get(&self, witness: &Witness, name: &str) -> Outcome<Option<WitnessObject>> {
        let store = self.store(&witness.url)?;
        let found = store.get(name).await?;
        if found.is_some()
            || store
                .get(MARKER)
                .await?
                .is_some_and(|marker| marker.content == witness.store_id)
        {
            return Ok(found);
        }
        Err(format!(
            "its object {MARKER} is missing or has changed, so it is another store or has lost objects"
        ))
    }
}

const NOT_ATOMIC: &str = "it does not change objects atomically: two conditional puts of one version succeeded";
const NOT_READABLE: &str = "an object that exists cannot be read";

/// A table that was set aside under another name can have the same history.
pub(super) fn folder_of(table: &TableRecord) -> String {
    format!("{}-{}", table.name, table.history)
}

fn record_name(folder: &str) -> String {
    format!("{folder}/owner")
}

fn mark_name(folder: &str, standby: &str) -> String {
    format!("{folder}/standby-{standby}")
}

fn record_of(content: &str) -> Outcome<WitnessRecord> {
    let invalid = |error: Error| format!("the table's record in it is not valid: {}", error.message());
    let record = WitnessRecord::from_json(content.as_bytes()).map_err(invalid)?;
    record.ownership.check().map_err(invalid)?;
    Ok(record)
}

/// Races the creation of an object, and then its replacement.
async fn race_twice(store: &dyn WitnessStore, name: String) -> Outcome<()> {
    let created = race(store, &name, None).await?;
    // Google Cloud Storage takes one write of an object per second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    race(store, &name, Some(&created)).await.map(drop)
}

/// Has several writers replace one version at once, and another one afterwards. Returns the object.
async fn race(store: &dyn WitnessStore, name: &str, from: Option<&WitnessObject>) -> Outcome<WitnessObject> {
    let (prefix, version) = from.map_or(("", None), |from| (&from.content[..], Some(&from.version[..])));
    let contents: Vec<String> = (0..=RACERS).map(|racer| format!("{prefix}{racer}")).collect();
    let mut results = join_all(
        contents[..RACERS]
            .iter()
            .map(|content| store.put(name, content, version)),
    )
    .await;
    // Losers of the race may get any error, but the last writer must get an answer.
    results.push(Ok(store.put(name, &contents[RACERS], version).await?));
    let stored = store.get(name).await?.ok_or(NOT_READABLE)?;
    let is_overwritten = contents
        .iter()
        .zip(results)
        .any(|(content, result)| result == Ok(true) && *content != stored.content);
    if is_overwritten {
        Err(NOT_ATOMIC.to_owned())
    } else if !contents.contains(&stored.content) {
        Err("it has refused a conditional put, or a read returns old data".to_owned())
    } else {
        Ok(stored)
    }
}

async fn hedged<T, F: Future<Output = Outcome<T>>>(attempt: impl Fn() -> F) -> Outcome<T> {
    let (first, second) = (attempt(), attempt());
    let second = async {
        tokio::time::sleep(HEDGE_AFTER).await;
        second.await
    };
    let either = async {
        tokio::select! {
            biased;
            outcome = first => outcome,
            outcome = second => outcome,
        }
    };
    within(TIMEOUT, either).await
}

async fn within<T>(timeout: Duration, work: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    let outcome = tokio::time::timeout(timeout, work).await;
    outcome.unwrap_or_else(|_| Err(format!("it did not respond within {timeout:?}")))
}

pub(super) fn unusable(cause: String) -> Error {
    Error::new(
        ErrorKind::FailedPrecondition,
        Reason::WitnessUnusable,
        format!("the witness cannot be used: {cause}"),
    )
    .action(
        "check the URL, the credentials in the nodes' environment, and that the store supports conditional puts and \
         is not immutable",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::witness::record::tests::{owned_by_east, protected};

    #[derive(Clone, Copy, PartialEq)]
    enum Flaw {
        None,
        IgnoresCondition,
        IgnoresVersion,
        ChecksBeforeWriting,
        Immutable,
    }

    struct Fake(Mutex<BTreeMap<String, String>>, Flaw);

    #[async_trait]
    impl WitnessStore for Fake {
        async fn get(&self, name: &str) -> Outcome<Option<WitnessObject>> {
            Ok(self.0.lock().get(name).map(|content| WitnessObject {
                content: content.clone(),
                version: content.clone(),
            }))
        }

        async fn put(&self, name: &str, content: &str, version: Option<&str>) -> Outcome<bool> {
            let holds = match self.1 {
                Flaw::IgnoresCondition => true,
                Flaw::IgnoresVersion if version.is_some() => true,
                Flaw::Immutable if version.is_some() => false,
                _ => self.0.lock().get(name).map(String::as_str) == version,
            };
            if self.1 == Flaw::ChecksBeforeWriting {
                tokio::task::yield_now().await;
            }
            if holds {
                self.0.lock().insert(name.to_owned(), content.to_owned());
            }
            Ok(holds)
        }
    }

    fn stores(flaw: Flaw) -> (Arc<Fake>, Stores) {
        let fake = Arc::new(Fake(Mutex::default(), flaw));
        (fake.clone(), Stores::new(Arc::new(move |_| Ok(fake.clone()))))
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_without_compare_and_swap_is_rejected() {
        for flaw in [Flaw::IgnoresCondition, Flaw::IgnoresVersion, Flaw::ChecksBeforeWriting] {
            let error = stores(flaw).1.set_up("url", 1).await.unwrap_err();
            assert!(error.message().contains(NOT_ATOMIC), "{error}");
        }
        assert!(stores(Flaw::Immutable).1.set_up("url", 1).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_that_has_lost_its_objects_decides_nothing() {
        let (fake, stores) = stores(Flaw::None);
        let witness = Witness {
            url: "url".to_owned(),
            store_id: stores.set_up("url", 1).await.unwrap(),
            regions: ["east", "west"].map(str::to_owned),
        };
        assert_eq!(stores.set_up("url", 2).await.unwrap(), witness.store_id);
        assert_eq!(stores.record(&witness, "h").await, Ok(None));
        let record = Some(protected(&owned_by_east()));
        stores.change_record(&witness, "h", |_| record.clone()).await.unwrap();
        assert_eq!(stores.record(&witness, "h").await, Ok(record));
        let raise = async |epoch, watermark_ms| {
            let mark = Mark {
                epoch,
                token: 2,
                watermark_ms,
            };
            let earlier = stores.raise_mark(&witness, "h", "west", mark, 1).await;
            earlier.unwrap().watermark_ms
        };
        assert_eq!(raise(1, 9).await, 0);
        assert_eq!(raise(1, 3).await, 9);
        assert_eq!(raise(2, 1).await, 9);
        assert_eq!(raise(2, 1).await, 1);

        fake.0.lock().clear();
        assert!(stores.record(&witness, "h").await.is_err());
    }
}
