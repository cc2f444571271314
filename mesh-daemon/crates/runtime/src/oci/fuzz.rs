//! Fuzz targets for what passes through a shim: attach frames, container output and log files.

use std::fs;
use std::path::Path;

use futures_util::TryStreamExt as _;
use jiff::Timestamp;
use mesh_fuzz::Target;

use super::attach_protocol::Frame;
use super::logs::{LINE_BYTES, Limits, Lines, LogReaders, Writer};
use super::state_dir::StateDir;
use crate::{LogLine, LogQuery, Size, Stream};

/// A frame is decoded only when it is whole, and encodes to the same frame.
#[test]
fn attach_frames() {
    let mut seed = b"\x09\0\x01?".to_vec();
    for frame in [
        Frame::Output(Stream::Stdout, b"$ "),
        Frame::Output(Stream::Stderr, b""),
        Frame::Input(b"ls\n"),
        Frame::Resize(Size { rows: 24, columns: 80 }),
        Frame::EndOfInput,
    ] {
        frame.put(&mut seed);
    }
    Target::new([seed]).run(|mut input| {
        while let Some((frame, length)) = Frame::first(input) {
            assert_eq!(Frame::first(&input[..length - 1]), None);
            assert_eq!(Frame::first(&input[..length]), Some((frame, length)));
            if let Some(frame) = frame {
                let mut encoded = Vec::new();
                frame.put(&mut encoded);
                assert_eq!(Frame::first(&encoded), Some((Some(frame), encoded.len())));
            }
            input = &input[length..];
        }
    });
}

/// Reads the log of the container in a directory.
fn read(container: &Path, tail: Option<u64>) -> Vec<LogLine> {
    let (directory, query) = (StateDir { path: container.to_owned() }, LogQuery { tail, ..LogQuery::default() });
    let all = async { LogReaders::default().open(directory, query).await?.try_collect().await };
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(all).unwrap()
}

/// Output is read back as it was written, in bounded lines, also where the limit of a line falls into it.
#[test]
fn container_output() {
    let directory = tempfile::tempdir().unwrap();
    let seeds: [&[u8]; 2] =
        [b"a line with \"quotes\"\r\n\n\x1b[1m\0\\ and no end", b"caf\xc3\xa9 \xff\xf0\x9f\x95\xb8\n"];
    Target::new(seeds).mutations(150).run(move |input| {
        let log = directory.path().join("log");
        let writer = Writer::new(log.clone(), Limits::default());
        let mut lines = Lines::new(Some(writer), || Timestamp::UNIX_EPOCH);
        let start = vec![b'x'; LINE_BYTES - 8];
        lines.add(Stream::Stdout, &start);
        input.chunks(7).for_each(|chunk| lines.add(Stream::Stdout, chunk));
        lines.end(Stream::Stdout);
        let texts = Vec::from_iter(read(directory.path(), None).into_iter().map(|line| line.text));
        mesh_base::tree::remove(log.as_ref()).unwrap();
        assert!(texts.iter().all(|text| str::from_utf8(text).unwrap().chars().count() <= LINE_BYTES));
        let text = texts.concat();
        assert_eq!(str::from_utf8(&text[start.len()..]).unwrap(), String::from_utf8_lossy(input));
    });
}

/// A damaged file hides no line of the next file, and a tail is the end of the whole log.
#[test]
fn log_file() {
    let line = |text: &str| {
        format!(r#"{{"log":"{text}\n","stream":"stdout","time":"2026-01-02T03:04:05.000000006Z"}}"#) + "\n"
    };
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir(directory.path().join("log")).unwrap();
    fs::write(directory.path().join("log/2"), line("last")).unwrap();
    let seed = [line("one"), line(r"\u00e9\ud83d\udd78").replace("stdout", "stderr"), line("three")].concat();
    Target::new([seed]).mutations(500).run(move |file| {
        fs::write(directory.path().join("log/1"), file).unwrap();
        let all = read(directory.path(), None);
        assert_eq!(all.last().unwrap().text, "last\n");
        assert_eq!(read(directory.path(), Some(2)), all[all.len().saturating_sub(2)..]);
        // ext4 flushes a file that is overwritten.
        fs::remove_file(directory.path().join("log/1")).unwrap();
    });
}
