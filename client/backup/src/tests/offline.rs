//! INV-185: backups in an archive tier, whose files are listed but cannot be read.

use super::immutable::Container;
use super::*;
use crate::BackupError;
use crate::create::next_sequence;
use crate::inventory::survey;

const KEEP_ONE: Retention = Retention::Policy {
    newest: 1,
    since_ms: None,
};

fn container() -> (Container, Store) {
    let objects = Container::default();
    objects.expired.lock().unwrap().push(String::new());
    (objects.clone(), Store::new(Arc::new(objects), "root".into(), "test"))
}

async fn names(store: &Store) -> Vec<&'static str> {
    states(store).await.iter().map(State::name).collect()
}

async fn run_prune(store: &Store, table: Option<&str>, retention: &Retention) -> Result<Vec<BackupId>> {
    let plan = plan_prune(&list(store, table).await?, retention)?;
    Ok(prune(store, table, retention, &plan, &|_| {}).await?.removed)
}

#[tokio::test]
async fn an_archived_backup_affects_only_its_chain() {
    let (objects, store) = container();
    let old = small_backup(&store, 1, &[]).await;
    let increment = small_backup(&store, 2, &[&old]).await;
    objects.archive(old.id.to_string());
    assert_eq!(choose_base(&list(&store, None).await.unwrap(), &old.source, 9), None);
    let new = small_backup(&store, 3, &[]).await;
    assert_eq!(names(&store).await, ["offline", "offline", "complete"]);

    let all = list(&store, None).await.unwrap();
    assert_eq!(select(&store, &all, None, None).unwrap().complete().unwrap(), &new);
    assert_eq!(choose_base(&all, &new.source, 9), Some(&new));
    assert!(matches!(all[1].complete(), Err(BackupError::Offline { .. })));
    let verified = verify(&store, &all, &Vec::from_iter(&all), 1, &|_| {}).await.unwrap();
    assert!(verified.iter().all(|result| result.problems.is_empty()));
    let offline = verified.iter().map(|result| result.offline.is_some());
    assert_eq!(Vec::from_iter(offline), [true, true, false]);

    assert_eq!(run_prune(&store, None, &KEEP_ONE).await.unwrap(), [increment.id]);
    let named = Retention::AllExcept(vec![old.id.clone()]);
    assert_eq!(run_prune(&store, None, &named).await.unwrap(), [old.id]);
}

#[tokio::test]
async fn prune_keeps_what_an_archived_backup_may_build_on() {
    for table in ["t", "renamed"] {
        let (objects, store) = container();
        let base = small_backup(&store, 1, &[]).await;
        let mut archived = manifest(2, &[&base]);
        archived.id = BackupId::new(table, 2);
        let archived = with_one_cell(&store, archived).await;
        let mut newest = manifest(3, &[]);
        newest.id = BackupId::new(table, 3);
        with_one_cell(&store, newest).await;
        objects.archive(archived.id.to_string());

        for source in [None, Some("t"), Some(table)] {
            assert!(run_prune(&store, source, &KEEP_ONE).await.unwrap().is_empty());
        }
        let named = Retention::AllExcept(vec![base.id]);
        assert!(run_prune(&store, None, &named).await.is_err());
        objects.archived.lock().unwrap().clear();
        assert_eq!(names(&store).await, ["complete"; 3]);
    }
}

#[tokio::test]
async fn the_archived_backup_of_another_table_keeps_nothing() {
    let (objects, store) = container();
    let old = small_backup(&store, 1, &[]).await;
    let mut other = manifest(2, &[]);
    other.id = BackupId::new("u", 2);
    other.source.history = "2".into();
    objects.archive(with_one_cell(&store, other).await.id.to_string());
    small_backup(&store, 3, &[]).await;
    assert_eq!(run_prune(&store, Some("t"), &KEEP_ONE).await.unwrap(), [old.id]);
}

#[tokio::test]
async fn a_backup_of_which_only_the_large_files_are_archived_displaces_nothing() {
    let (objects, store) = container();
    small_backup(&store, 1, &[]).await;
    let newest = small_backup(&store, 2, &[]).await;
    let plan = plan_prune(&list(&store, None).await.unwrap(), &KEEP_ONE).unwrap();
    objects.archive(format!("{}/{OBJECT}", newest.id));
    assert!(prune(&store, None, &KEEP_ONE, &plan, &|_| {}).await.is_err());

    // The listing tries the largest file.
    store.put(&newest.id, "large", vec![0; 1 << 16]).await.unwrap();
    objects.archive(format!("{}/large", newest.id));
    assert_eq!(names(&store).await, ["complete", "offline"]);
    assert!(run_prune(&store, None, &KEEP_ONE).await.unwrap().is_empty());
}

#[tokio::test]
async fn a_new_backup_follows_those_whose_sequence_is_unknown() {
    let (objects, store) = container();
    let old = small_backup(&store, 40, &[]).await;
    let newest = small_backup(&store, 41, &[]).await;
    for (archived, expected) in [(old, 42..=42), (newest, 43..=u64::MAX)] {
        objects.archive(archived.id.to_string());
        for table in ["t", "renamed"] {
            let found = survey(&store, Some(table), Some("1"), crate::now_ms()).await.unwrap();
            assert!(expected.contains(&next_sequence(&found.backups, &found.opaque, "1")));
        }
    }
}
