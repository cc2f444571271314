use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use super::*;

fn entry(object: impl ToString) -> AuditEntry {
    AuditEntry { object: object.to_string(), ..AuditEntry::default() }
}

async fn objects(audit: &AuditLog, log: Log, count: usize) -> Vec<String> {
    audit.tail(log, count).await.unwrap().into_iter().map(|entry| entry.object).collect()
}

#[tokio::test]
async fn a_flood_of_refusals_is_bounded_and_displaces_no_change() {
    let root = tempfile::tempdir().unwrap();
    let folder = root.path().join("audit");
    let audit = AuditLog::start(&folder, 8000).unwrap();
    audit.record(Log::Changes, entry("web"));
    (0..300).for_each(|number| audit.record(Log::Refusals, entry(number)));
    let kept = objects(&audit, Log::Refusals, MAX_TAIL).await;
    let last = |count: usize| Vec::from_iter((300 - count..300).map(|number| number.to_string()));
    assert!((40..100).contains(&kept.len()) && kept == last(kept.len()), "{kept:?}");
    assert_eq!(objects(&audit, Log::Refusals, 30).await, last(30));
    assert_eq!(objects(&audit, Log::Changes, MAX_TAIL).await, ["web"]);
    let files: Vec<_> = fs::read_dir(&folder).unwrap().map(|file| file.unwrap().metadata().unwrap()).collect();
    assert_eq!(files.len(), 5);
    assert!(files.iter().all(|file| file.len() <= 2000 && file.permissions().mode() & 0o777 == 0o600));
    assert_eq!(fs::metadata(&folder).unwrap().permissions().mode() & 0o777, 0o700);
}

#[tokio::test]
async fn entries_that_a_full_disk_refuses_are_counted_and_the_next_one_says_so() {
    let root = tempfile::tempdir().unwrap();
    let file = root.path().join("changes.log");
    std::os::unix::fs::symlink("/dev/full", &file).unwrap();
    let audit = AuditLog::start(root.path(), 8000).unwrap();
    (0..3).for_each(|number| audit.record(Log::Changes, entry(number)));
    // Waits for the queue, and reads nothing.
    audit.tail(Log::Changes, 0).await.unwrap();
    assert_eq!(audit.lost(), [("changes", 3), ("refusals", 0)]);
    fs::remove_file(&file).unwrap();
    fs::write(&file, r#"{"Time":"half a li"#).unwrap();
    (3..5).for_each(|number| audit.record(Log::Changes, entry(number)));
    let entries = audit.tail(Log::Changes, 10).await.unwrap();
    assert_eq!(entries, [AuditEntry { lost_before: 3, ..entry(3) }, entry(4)]);
}
