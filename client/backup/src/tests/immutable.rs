//! A location in which each file can be created once, and then neither changed nor deleted for a time (ADR 99).

use super::resume::interrupt;
use super::*;
use crate::inventory::list_at;
use crate::lease::{Holder, LEASE_MS};
use futures::StreamExt;
use futures::stream::BoxStream;
use object_store::path::Path;
use object_store::{CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore};
use object_store::{PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult};
use std::sync::Mutex;

type Outcome<T> = object_store::Result<T>;

#[derive(Clone, Debug, Default)]
pub(super) struct Container {
    objects: Arc<InMemory>,
    /// The retention has ended for the files whose paths contain one of these.
    pub(super) expired: Arc<Mutex<Vec<String>>>,
    /// The files whose paths contain one of these are in the archive tier.
    pub(super) archived: Arc<Mutex<Vec<String>>>,
}

impl Container {
    pub(super) fn archive(&self, part: String) {
        self.archived.lock().unwrap().push(part);
    }

    fn is_archived(&self, path: &Path) -> bool {
        self.archived
            .lock()
            .unwrap()
            .iter()
            .any(|part| path.as_ref().contains(part))
    }
}

fn refused() -> object_store::Error {
    let (store, source) = ("test", "BlobImmutableDueToPolicy".into());
    object_store::Error::Generic { store, source }
}

impl std::fmt::Display for Container {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("immutable")
    }
}

#[async_trait::async_trait]
impl ObjectStore for Container {
    async fn put_opts(&self, path: &Path, payload: PutPayload, _: PutOptions) -> Outcome<PutResult> {
        let created = self.objects.put_opts(path, payload, PutMode::Create.into()).await;
        created.map_err(|_| refused())
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Outcome<Box<dyn MultipartUpload>> {
        Err(refused())
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Outcome<GetResult> {
        let is_download = !options.head;
        let found = self.objects.get_opts(path, options).await?;
        if is_download && self.is_archived(path) {
            // That is how the library reports Azure's status 409.
            return Err(object_store::Error::AlreadyExists {
                path: path.to_string(),
                source: "BlobArchived".into(),
            });
        }
        Ok(found)
    }

    fn delete_stream(&self, paths: BoxStream<'static, Outcome<Path>>) -> BoxStream<'static, Outcome<Path>> {
        let expired = self.expired.lock().unwrap().clone();
        let check = move |path: Outcome<Path>| {
            let is_expired = |path: &Path| expired.iter().any(|part| path.as_ref().contains(part));
            path.ok().filter(is_expired).ok_or_else(refused)
        };
        self.objects.delete_stream(paths.map(check).boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Outcome<ObjectMeta>> {
        self.objects.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Outcome<ListResult> {
        self.objects.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, _: CopyOptions) -> Outcome<()> {
        let bytes = self.get_opts(from, GetOptions::default()).await?.bytes().await?;
        self.put_opts(to, bytes.into(), PutOptions::default()).await.map(drop)
    }
}

fn immutable() -> (Container, Store) {
    let objects = Container::default();
    (objects.clone(), Store::new(Arc::new(objects), "root".into(), "test"))
}

/// Writes `count` rows with an object each, and finishes the part.
async fn finish(manifest: &mut Manifest, mut writer: PartWriter<'_>, count: u8) {
    for (row, rows) in (0..).zip(ranges(&(1..count).collect())) {
        let cells = Cells::from([((row, 0, 0, Reverse(5)), 8)]);
        write_piece(&mut writer, &Replaced::default(), Contents::full(rows, cells), 2).await;
    }
    finish_part(manifest, writer, RowRange::all()).await;
}

#[tokio::test]
async fn a_backup_resumes_another_or_passes_over_its_damage() {
    for is_damaged in [false, true] {
        let (objects, store) = immutable();
        let (stopped, mut next) = (manifest(1, &[]), manifest(2, &[]));
        interrupt(&store, &stopped).await;
        if is_damaged {
            let unprotected = Store::new(objects.objects, "root".into(), "test");
            unprotected.put(&stopped.id, OBJECT, vec![0]).await.unwrap();
        }
        let id = next.id.clone();
        let mut writer = PartWriter::new(&store, &id, 0, 1);
        let resumed = writer.adopt(&[stopped.id]).await.unwrap().is_some();
        assert_eq!((resumed, writer.index.objects.len() == 2), (!is_damaged, !is_damaged));
        finish(&mut next, writer, 100).await;
        store.put(&id, MANIFEST, encode_checked(&next).unwrap()).await.unwrap();

        let all = list(&store, None).await.unwrap();
        let verified = verify(&store, &all, &[&all[1]], 1, &|_| {}).await.unwrap();
        assert_eq!(verified[0].problems, [""; 0]);
        let names = store.sizes(&id).await.unwrap().into_keys();
        assert!(names.filter(|name| name.contains("progress")).count() < 40);
    }
}

#[tokio::test]
async fn a_put_whose_response_was_lost_can_be_repeated() {
    let (store, id) = (immutable().1, BackupId::new("t", 1));
    store.put(&id, OBJECT, vec![1]).await.unwrap();
    store.put(&id, OBJECT, vec![1]).await.unwrap();
    assert!(store.put(&id, OBJECT, vec![2]).await.is_err());
}

#[tokio::test]
async fn leases_are_renewed_and_released_by_new_files() {
    let store = immutable().1;
    let (complete, running) = (small_backup(&store, 1, &[]).await, manifest(2, &[]));
    write_lease(&store, &running, false).await;
    let expiry_ms = store.files(&running.id).await.unwrap()[LEASE].modified_ms + LEASE_MS;
    let held = async || {
        let all = list_at(&store, None, None, expiry_ms).await.unwrap();
        (all[0].is_being_restored, all[1].state == State::Running)
    };
    assert_eq!(held().await, (false, false));
    while crate::now_ms() + LEASE_MS <= expiry_ms {
        tokio::task::yield_now().await;
    }
    let restore = Holder::of_restore(&store, &complete.id);
    let backup = Holder::of_backup(&store, &running.id);
    for holder in [&restore, &backup, &restore, &backup] {
        holder.renew().await.unwrap();
    }
    assert_eq!(held().await, (true, true));
    restore.remove().await;
    backup.release().await;
    assert_eq!(held().await, (false, false));
}

#[tokio::test]
async fn prune_removes_what_has_expired_and_keeps_the_chains_of_the_rest() {
    let (objects, store) = immutable();
    let old = small_backup(&store, 1, &[]).await;
    let base = small_backup(&store, 2, &[]).await;
    let protected = small_backup(&store, 3, &[&base]).await;
    small_backup(&store, 4, &[]).await;
    let expired = [
        old.id.to_string(),
        base.id.to_string(),
        format!("{}/lease", protected.id),
    ];
    objects.expired.lock().unwrap().extend(expired);
    let retention = Retention::Policy {
        newest: 1,
        since_ms: None,
    };
    let plan = plan_prune(&list(&store, None).await.unwrap(), &retention).unwrap();
    let pruned = prune(&store, None, &retention, &plan, &|_| {}).await.unwrap();
    assert_eq!((pruned.removed, pruned.immutable), (vec![old.id], vec![protected.id]));
    assert_eq!(states(&store).await, vec![State::Complete; 3]);
}
