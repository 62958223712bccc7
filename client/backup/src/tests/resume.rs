//! What an interrupted backup or restore leaves for the next one.

use super::*;
use crate::part::Interrupted;

/// Leaves two objects with a row each. The page of the third row was still in memory.
pub(super) async fn interrupt(store: &Store, manifest: &Manifest) {
    write_lease(store, manifest, true).await;
    let mut writer = PartWriter::new(store, &manifest.id, 0, 1);
    for (row, rows) in (0..).zip(ranges(&(1..4).collect())).take(3) {
        let cells = Cells::from([((row, 0, 0, Reverse(5)), 7)]);
        write_piece(&mut writer, &Replaced::default(), Contents::full(rows, cells), 1).await;
    }
}

#[tokio::test]
async fn only_a_backup_with_the_same_source_and_base_is_resumed() {
    let store = memory();
    let base = small_backup(&store, 1, &[]).await;
    let (stopped, empty) = (manifest(2, &[&base]), manifest(3, &[&base]));
    interrupt(&store, &stopped).await;
    write_lease(&store, &empty, true).await;
    let all = list(&store, None).await.unwrap();
    let changes: [fn(&mut Lease); 5] = [
        |_| {},
        |lease| lease.chain.clear(),
        |lease| lease.previous = None,
        |lease| lease.source.region = "west".into(),
        |lease| lease.parts.clear(),
    ];
    for (at, change) in changes.into_iter().enumerate() {
        let mut ours = lease(&stopped);
        change(&mut ours);
        let found = Interrupted::find(&store, &all, &ours).await;
        assert_eq!(found.ids, Vec::from_iter((at == 0).then(|| stopped.id.clone())));
    }
}

#[tokio::test]
async fn objects_are_adopted_only_if_all_are_whole() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path().to_str().unwrap()).unwrap();
    let (stopped, second, third) = (manifest(1, &[]), BackupId::new("t", 2), BackupId::new("t", 3));
    interrupt(&store, &stopped).await;
    let (before, interrupted) = (store.sizes(&stopped.id).await.unwrap(), [stopped.id.clone()]);
    let mut writer = PartWriter::new(&store, &second, 0, 1);
    assert_eq!(writer.adopt(&interrupted).await.unwrap(), Some(&stopped.id));
    assert_eq!((writer.index.objects.len(), writer.index.spans.len()), (2, 2));
    assert_eq!(store.sizes(&stopped.id).await.unwrap(), before);

    for length in [before[OBJECT] as usize, 1] {
        store.put(&stopped.id, OBJECT, vec![0; length]).await.unwrap();
        let mut writer = PartWriter::new(&store, &third, 0, 1);
        assert_eq!(writer.adopt(&interrupted).await.unwrap(), None);
        assert!(store.sizes(&third).await.unwrap().is_empty());
    }
}

#[test]
fn a_restore_continues_only_with_the_same_content() {
    let backup = manifest(1, &[]);
    let name = |change: fn(&mut RestoreOptions)| {
        let mut options = restore_options();
        change(&mut options);
        temporary_name(&backup, &options).1
    };
    assert_eq!(name(|_| {}), name(|options| options.parallel = 9));
    let names = BTreeSet::from([
        name(|_| {}),
        name(|options| options.without_ttl = true),
        name(|options| options.rows[0].start = "a".into()),
        name(|options| options.rows[0].end = Some("a".into())),
        name(|options| options.timestamps.start = Some(tidemark_client::Timestamp::from_micros(1))),
        name(|options| options.timestamps.end = Some(tidemark_client::Timestamp::from_micros(1))),
        name(|options| options.table = "n".repeat(64)),
        temporary_name(&manifest(2, &[]), &restore_options()).1,
    ]);
    assert!(names.len() == 8 && names.iter().all(|name| name.len() <= 64));
}
