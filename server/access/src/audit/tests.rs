//! Tests of the audit log's records, rate limit and rotation.

use super::file::with_suffix;
use super::limit::{PER_CLASS_MAX, PER_SOURCE_MAX};
use super::*;
use serde_json::json;
use tidemark_base::ErrorKind;
use tidemark_runtime::ManualClock;

fn records(path: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn drop_table(log: &AuditLog, arguments: Value) {
    let action = Action {
        method: "Tables.DropTable",
        table: Some("t".into()),
        arguments,
        outcome: "OK".into(),
    };
    let _ = log.action(&Caller::anonymous(), action).blocking_recv();
}

#[test]
fn a_flood_of_denials_is_counted_and_actions_are_still_recorded() {
    let (dir, clock, metrics) = (tempfile::tempdir().unwrap(), ManualClock::new(0), Metrics::new());
    let path = dir.path().join("audit.log");
    let log = AuditLog::open(&path, 1 << 20, clock.shared(), &metrics).unwrap();
    let error = Error::new(ErrorKind::Unauthenticated, Reason::TokenRejected, "no");
    for _ in 0..10_000 {
        log.unauthenticated(&ConnectionInfo::default(), &"x\n".repeat(1_000), &error);
    }
    clock.advance(WINDOW);
    drop_table(&log, json!({"names": vec!["y".repeat(1_000); 1_000]}));
    // The window has ended with the previous batch, if not earlier.
    drop_table(&log, json!({}));

    let all = records(&path);
    let of = |event: &'static str| all.iter().filter(move |record| record["event"] == event);
    assert_eq!(of("denial").count(), PER_SOURCE_MAX as usize);
    let suppressed: Vec<&Value> = of("suppressed").map(|record| &record["count"]).collect();
    assert_eq!(suppressed, [&json!(10_000 - PER_SOURCE_MAX)]);
    let last = json!({"event": "action", "time": "1970-01-01T00:00:10.000Z", "caller": "anonymous",
        "method": "Tables.DropTable", "table": "t", "arguments": {}, "outcome": "OK"});
    assert_eq!((of("action").count(), all.last()), (2, Some(&last)));
    assert!(std::fs::metadata(&path).unwrap().len() < 64 << 10);
    assert!(metrics.encode().contains("{reason=\"TOKEN_REJECTED\"} 10000"));
}

#[test]
fn unauthenticated_callers_cannot_hide_the_denials_of_known_callers() {
    let mut limit = DenialLimit::default();
    let admitted = (0..5_000).filter(|host| limit.admit(false, host.to_string(), true));
    assert_eq!(admitted.count(), PER_CLASS_MAX as usize);
    assert!(limit.admit(true, "cert:a".into(), true));
    assert!(!limit.admit(true, "cert:a".into(), false));
}

#[test]
fn rotation_bounds_the_files_and_denials_displace_no_action() {
    const SIZE: u64 = 1_000;
    let (dir, clock) = (tempfile::tempdir().unwrap(), ManualClock::new(0).shared());
    let path = dir.path().join("audit.log");
    let file = AuditFile::open(&path, SIZE).unwrap();
    let append = |event, times| {
        let line = Record::default().line(event, &clock);
        (0..times).for_each(|_| file.append([line.as_str()].into_iter(), false).unwrap());
    };
    append("action", 3);
    append("denial", 500);
    assert_eq!(records(&with_suffix(&path, ".actions")).len(), 3);
    append("action", 100);
    let files = std::fs::read_dir(&dir).unwrap();
    let sizes: Vec<u64> = files.map(|file| file.unwrap().metadata().unwrap().len()).collect();
    assert!(sizes.len() == 4 && sizes.iter().all(|size| *size <= SIZE), "{sizes:?}");
}

#[test]
fn failures_are_counted_and_writing_resumes_on_a_new_line() {
    let (dir, metrics) = (tempfile::tempdir().unwrap(), Metrics::new());
    let path = dir.path().join("audit.log");
    let log = AuditLog::open(&path, 1 << 20, ManualClock::new(0).shared(), &metrics).unwrap();
    std::fs::remove_dir_all(&dir).unwrap();
    drop_table(&log, json!({}));
    assert_eq!(AuditLog::declare_metrics(&metrics).1.get(), 1);

    std::fs::create_dir(&dir).unwrap();
    std::fs::write(&path, "{\"torn").unwrap();
    drop_table(&log, json!({}));
    let text = std::fs::read_to_string(&path).unwrap();
    assert!(text.starts_with("{\"torn\n{\"event\":\"action\""), "{text}");
}
