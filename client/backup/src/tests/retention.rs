//! INV-93: which backups stay, and which one is the newest.

use super::*;
use crate::lease::Holder;
use crate::prune::withdraw;

const KEEP_ONE: Retention = Retention::Policy {
    newest: 1,
    since_ms: None,
};

async fn backup(store: &Store, started_ms: i64, change: impl FnOnce(&mut Manifest)) -> BackupId {
    let mut manifest = manifest(started_ms, &[]);
    change(&mut manifest);
    with_one_cell(store, manifest).await.id
}

async fn keep_one(store: &Store) -> Result<Vec<BackupId>> {
    let plan = plan_prune(&list(store, Some("t")).await?, &KEEP_ONE)?;
    Ok(prune(store, Some("t"), &KEEP_ONE, &plan, &|_| {}).await?.removed)
}

async fn default_choice(store: &Store) -> Result<BackupId> {
    Ok(select(store, &list(store, Some("t")).await?, None, None)?.id.clone())
}

#[tokio::test]
async fn the_sequence_orders_a_history_across_a_wrong_clock_and_a_rename() {
    let store = memory();
    let from_the_future = backup(&store, 900, |manifest| manifest.sequence = 1).await;
    let second = backup(&store, 2, |_| {}).await;
    assert_eq!(default_choice(&store).await.unwrap(), second);
    let renamed = backup(&store, 3, |manifest| manifest.id = BackupId::new("u", 1)).await;
    assert_eq!(default_choice(&store).await.unwrap(), renamed);
    assert_eq!(keep_one(&store).await.unwrap(), [second, from_the_future]);
}

#[tokio::test]
async fn neither_a_rollback_nor_a_new_table_displaces_a_backup() {
    let store = memory();
    let superseded = backup(&store, 1, |_| {}).await;
    let before_rollback = backup(&store, 2, |_| {}).await;
    let after_rollback = backup(&store, 3, |manifest| manifest.line = 3).await;
    assert_eq!(default_choice(&store).await.unwrap(), after_rollback);
    let recreated = backup(&store, 4, |manifest| manifest.source.history = "2".into()).await;
    assert_eq!(keep_one(&store).await.unwrap(), [superseded]);
    let refusal = default_choice(&store).await.unwrap_err().to_string();
    let is_listed = |id: BackupId| refusal.contains(&id.to_string());
    assert_eq!(
        [before_rollback, after_rollback, recreated].map(is_listed),
        [false, true, true]
    );
}

#[tokio::test]
async fn damage_that_was_found_ends_a_chain_and_saves_the_older_backup() {
    let store = memory();
    let good = small_backup(&store, 1, &[]).await;
    let damaged = small_backup(&store, 2, &[]).await;
    let (intact, _) = store.get(&damaged.id, OBJECT).await.unwrap().unwrap();
    store.put(&damaged.id, OBJECT, vec![0; intact.len()]).await.unwrap();
    assert!(keep_one(&store).await.is_err());
    assert!(keep_one(&store).await.unwrap().is_empty());
    assert_eq!(choose_base(&list(&store, None).await.unwrap(), &good.source, 9), None);

    store.put(&damaged.id, OBJECT, intact.to_vec()).await.unwrap();
    assert_eq!(keep_one(&store).await.unwrap(), [good.id]);
}

#[tokio::test]
async fn a_backup_that_is_being_restored_stays_with_its_chain() {
    let store = memory();
    let full = small_backup(&store, 1, &[]).await;
    let restored = small_backup(&store, 2, &[&full]).await;
    small_backup(&store, 3, &[]).await;
    let plan = plan_prune(&list(&store, None).await.unwrap(), &KEEP_ONE).unwrap();
    let lease = Holder::of_restore(&store, &restored.id);
    lease.renew().await.unwrap();
    let pruned = prune(&store, None, &KEEP_ONE, &plan, &|_| {}).await.unwrap();
    assert_eq!(pruned, crate::Pruned::default());
    let named = Retention::AllExcept(vec![restored.id.clone()]);
    assert!(plan_prune(&list(&store, None).await.unwrap(), &named).is_err());
    // As if the restore had started after the last listing.
    assert!(!withdraw(&store, &restored.id, crate::now_ms()).await.unwrap());
    assert_eq!(states(&store).await, vec![State::Complete; 3]);

    lease.remove().await;
    assert_eq!(keep_one(&store).await.unwrap(), [restored.id.clone(), full.id]);
}
