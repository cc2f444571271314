use futures_util::StreamExt as _;

use super::*;
use crate::LogStream;
use crate::oci::state_dir::StateDir;

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// Writes lines `0..count` to standard output, odd ones to standard error, one a second.
fn written(directory: &Path, limits: Limits, lines: std::ops::Range<i64>) {
    let mut writer = Writer::new(directory.to_owned(), limits);
    for number in lines {
        let stream = if number % 2 == 0 { Stream::Stdout } else { Stream::Stderr };
        writer.write(at(number), stream, format!("{number}\n").as_bytes()).unwrap();
    }
}

/// The log directory of a container, removed when dropped.
struct LogDir(tempfile::TempDir, PathBuf);

impl LogDir {
    fn new() -> Self {
        let container = tempfile::tempdir().unwrap();
        let logs = StateDir { path: container.path().to_owned() }.logs();
        Self(container, logs)
    }

    fn path(&self) -> &Path {
        &self.1
    }

    async fn open(&self, readers: &LogReaders, query: &LogQuery) -> LogStream {
        readers.open(StateDir { path: self.0.path().to_owned() }, query.clone()).await.unwrap()
    }

    async fn texts(&self, query: &LogQuery) -> Vec<String> {
        rest(self.open(&LogReaders::default(), query).await).await
    }
}

async fn rest(lines: LogStream) -> Vec<String> {
    lines.map(|line| String::from_utf8_lossy(&line.unwrap().text).trim_end().to_owned()).collect().await
}

#[tokio::test]
async fn lines_come_back_as_they_were_written_filtered_and_cut() {
    let directory = LogDir::new();
    written(directory.path(), Limits::default(), 0..6);
    let all = LogQuery::default();
    for (query, expected) in [
        (all.clone(), vec!["0", "1", "2", "3", "4", "5"]),
        (LogQuery { tail: Some(2), ..all.clone() }, vec!["4", "5"]),
        (LogQuery { tail: Some(0), ..all.clone() }, vec![]),
        (LogQuery { tail: Some(99), ..all.clone() }, vec!["0", "1", "2", "3", "4", "5"]),
        (LogQuery { stderr: false, tail: Some(2), ..all.clone() }, vec!["2", "4"]),
        (LogQuery { since: Some(at(2)), until: Some(at(3)), ..all.clone() }, vec!["2", "3"]),
    ] {
        assert_eq!(directory.texts(&query).await, expected, "{query:?}");
    }
}

#[tokio::test]
async fn files_are_bounded_in_size_and_number_and_the_newest_lines_stay() {
    let directory = LogDir::new();
    let limits = Limits { bytes: 300, files: 2 };
    written(directory.path(), limits, 0..100);
    let files = numbers(directory.path()).unwrap();
    assert_eq!(files.len(), 2);
    for number in files {
        assert!(fs::metadata(file_path(directory.path(), number)).unwrap().len() <= 300);
    }
    let kept = directory.texts(&LogQuery::default()).await;
    assert!(kept.len() >= 4 && kept.last().unwrap() == "99", "{kept:?}");
    // A reopened writer appends to the same file.
    written(directory.path(), limits, 100..101);
    assert_eq!(directory.texts(&LogQuery { tail: Some(2), ..LogQuery::default() }).await, ["99", "100"]);
}

#[test]
fn a_reader_goes_on_over_a_change_of_files_and_over_damage() {
    let directory = tempfile::tempdir().unwrap();
    let limits = Limits { bytes: 200, files: 50 };
    written(directory.path(), limits, 0..3);
    let all = LogQuery::default();
    let mut files = OpenFiles::new(directory.path());
    let (first, mut position) = read(&mut files, &all, LogPosition::default(), NO_END).unwrap();
    assert!(!first.is_empty());
    fs::OpenOptions::new()
        .append(true)
        .open(self::file_path(directory.path(), 1))
        .unwrap()
        .write_all(b"{half\n")
        .unwrap();
    written(directory.path(), limits, 3..9);
    let mut rest = Vec::new();
    loop {
        let (lines, next) = read(&mut files, &all, position, NO_END).unwrap();
        rest.extend(lines.iter().map(|line| line.at.as_second()));
        if next == position {
            break;
        }
        position = next;
    }
    let seen: Vec<i64> = first.iter().map(|line| line.at.as_second()).chain(rest).collect();
    assert_eq!(seen, (0..9).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_reader_gets_the_last_lines_of_a_removed_container() {
    let directory = LogDir::new();
    let (limits, all) = (Limits { bytes: 150, files: 3 }, LogQuery { follow: true, ..LogQuery::default() });
    written(directory.path(), limits, 0..3);
    let reader = directory.open(&LogReaders::default(), &all).await;
    written(directory.path(), limits, 3..4);
    drop(directory);
    assert_eq!(rest(reader).await, ["0", "1", "2", "3"]);
}

#[tokio::test]
async fn the_last_lines_are_found_across_batches_files_and_damage() {
    let directory = LogDir::new();
    let limits = Limits { bytes: 2 * BATCH_BYTES + 1000, files: 9 };
    written(directory.path(), limits, 0..1000);
    let hole = [vec![0; BATCH_BYTES as usize + 9], vec![b'\n']].concat();
    OpenOptions::new().append(true).open(file_path(directory.path(), 1)).unwrap().write_all(&hole).unwrap();
    written(directory.path(), limits, 1000..7000);
    for tail in [1, 2500, 6500, 7000, 7001] {
        let expected: Vec<_> = (7000_u64.saturating_sub(tail)..7000).map(|number| number.to_string()).collect();
        assert!(directory.texts(&LogQuery { tail: Some(tail), ..LogQuery::default() }).await == expected, "{tail}");
    }
    assert!(LogDir::new().texts(&LogQuery { tail: Some(5), ..LogQuery::default() }).await.is_empty());
}

#[tokio::test]
async fn a_request_ends_although_the_container_writes_faster_than_the_client_reads() {
    let directory = LogDir::new();
    written(directory.path(), Limits::default(), 0..10);
    let mut lines = directory.open(&LogReaders::default(), &LogQuery::default()).await;
    written(directory.path(), Limits::default(), 0..2);
    let mut count = 0;
    while lines.next().await.is_some() {
        count += 1;
        assert!(count <= 10, "the reader follows the log");
        written(directory.path(), Limits::default(), 0..2);
    }
    assert_eq!(count, 10);
}

#[tokio::test]
async fn stalled_clients_keep_no_other_from_reading() {
    let (directory, readers, all) = (LogDir::new(), LogReaders::default(), LogQuery::default());
    written(directory.path(), Limits::default(), 0..2);
    let mut stalled = Vec::new();
    for _ in 0..10 {
        stalled.push(directory.open(&readers, &all).await);
    }
    for lines in &mut stalled {
        let _begun = futures_util::poll!(lines.next());
    }
    let read = async { rest(directory.open(&readers, &all).await).await };
    assert_eq!(tokio::time::timeout(std::time::Duration::from_secs(60), read).await.unwrap(), ["0", "1"]);
}

#[test]
fn what_is_kept_follows_the_log_driver() {
    let of = |name: &str, options: &[(&str, &str)]| {
        let options = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        Limits::of(Some(&LogDriver { name: name.to_owned(), options })).map_err(|error| error.to_string())
    };
    assert_eq!(Limits::of(None).unwrap(), Some(Limits { bytes: 10 << 20, files: 3 }));
    assert_eq!(of("none", &[]), Ok(None));
    assert_eq!(
        of("json-file", &[("max-size", "64k"), ("max-file", "5")]),
        Ok(Some(Limits { bytes: 64_000, files: 5 }))
    );
    assert_eq!(of("local", &[("max-size", "1GB")]).unwrap().unwrap().bytes, 1_000_000_000);
    for (size, bytes) in
        [("1.5m", 1_500_000), ("10MiB", 10_000_000), ("5 MB", 5_000_000), ("100b", 100), ("1t", 10_u64.pow(12))]
    {
        assert_eq!(of("", &[("max-size", size)]).map(|limits| limits.unwrap().bytes), Ok(bytes));
    }
    for (name, options) in [("syslog", &[][..]), ("json-file", &[("max-size", "x")]), ("", &[("max-file", "0")])] {
        assert!(of(name, options).unwrap_err().starts_with("LogDriver: "), "{name}");
    }
}
