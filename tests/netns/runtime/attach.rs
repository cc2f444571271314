//! Attach in the embedded runtime: no data is lost in either direction.

use futures_util::StreamExt as _;
use futures_util::future::join;
use mesh_daemon::runtime::{Attached, Container, ContainerId, Size, Stream};
use tokio::io::AsyncWriteExt as _;

use super::testbed::{container, is_running, text, words};
use super::{Behaviour, Testbed, run_all};

const ALL: &[Behaviour] = &[
    ("who attaches before the start has the first byte and the last", |bed| Box::pin(all_output_arrives(bed))),
    ("what is typed reaches the container, and its end if it is the container's", |bed| Box::pin(typed(bed))),
    ("the next client types on where the container's input does not end", |bed| Box::pin(typed_by_two(bed))),
    ("a prompt is seen at once, and a terminal has the size it is given", |bed| Box::pin(on_a_terminal(bed))),
    ("one of two may go, and the other stays", |bed| Box::pin(two_clients(bed))),
    ("one more than may be attached is told so", |bed| Box::pin(too_many(bed))),
    ("output beyond all buffers comes whole and in order", |bed| Box::pin(much_output(bed))),
    ("so does input, while what it becomes comes back", |bed| Box::pin(much_input(bed))),
    ("an end is known however slowly a client reads, who has the last words", |bed| Box::pin(slow_client(bed))),
    ("who waits learns the exit code of what is removed at once", |bed| Box::pin(removed_at_once(bed))),
    ("who is attached to what does not start is let go", |bed| Box::pin(never_started(bed))),
];

#[test]
fn who_is_attached_has_the_streams_of_a_container() {
    run_all(&Testbed::oci(), ALL);
}

#[test]
fn a_daemon_that_starts_again_attaches_to_what_runs_and_to_what_is_made() {
    let mut bed = Testbed::oci();
    let line = "read line; echo got $line";
    let waits = interactive(line);
    let (runs, made) = bed.block_on(async {
        let (runs, runs_before) = attached(&bed, &interactive(line)).await;
        bed.runtime.start(&runs).await.unwrap();
        let (made, made_before) = attached(&bed, &waits).await;
        drop((runs_before, made_before));
        (runs, made)
    });
    bed.restart();
    bed.block_on(async {
        assert_eq!(bed.runtime.prepare(&waits).await.unwrap(), made);
        for id in [&runs, &made] {
            let mut client = bed.runtime.attach(id).await.unwrap();
            bed.runtime.start(id).await.unwrap();
            type_to(&mut client, "it\n").await;
            assert_eq!(rest(client).await, "got it\n");
        }
    });
}

/// A container whose input is held open.
fn interactive(line: &str) -> Container {
    let mut wanted = container(line);
    wanted.spec.open_stdin = true;
    wanted
}

/// A container that is made and not started, and who is attached to it.
async fn attached(bed: &Testbed, wanted: &Container) -> (ContainerId, Attached) {
    let id = bed.runtime.prepare(wanted).await.unwrap();
    let client = bed.runtime.attach(&id).await.unwrap();
    (id, client)
}

async fn type_to(client: &mut Attached, line: &str) {
    client.input.write_all(line.as_bytes()).await.unwrap();
    client.input.flush().await.unwrap();
}

/// Reads on until the output ends so; all that came.
async fn until(client: &mut Attached, end: &str) -> String {
    let mut seen = String::new();
    while !seen.ends_with(end) {
        let chunk = client.output.next().await.unwrap_or_else(|| panic!("it ends with {seen:?}, not with {end:?}"));
        seen.push_str(std::str::from_utf8(&chunk.unwrap().bytes).unwrap());
    }
    seen
}

/// Reads to the end.
async fn rest(client: Attached) -> String {
    let pieces: Vec<_> = client.output.map(|chunk| chunk.unwrap().bytes).collect().await;
    String::from_utf8(pieces.concat()).unwrap()
}

async fn all_output_arrives(bed: &Testbed) {
    let (id, client) = attached(bed, &container("printf first; printf error >&2; printf last")).await;
    bed.runtime.start(&id).await.unwrap();
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let mut output = client.output;
    while let Some(chunk) = output.next().await {
        let chunk = chunk.unwrap();
        let to = if chunk.stream == Stream::Stdout { &mut out } else { &mut err };
        to.extend_from_slice(&chunk.bytes);
    }
    assert_eq!((out.as_slice(), err.as_slice()), (&b"firstlast"[..], &b"error"[..]));
    assert_eq!(bed.written(&id).await, ("firstlast".to_owned(), "error".to_owned()));
    bed.runtime.wait(&id).await.unwrap();
    let refused = bed.runtime.attach(&id).await.err().expect("it has ended");
    assert!(text(&refused).ends_with("is not running"), "{}", text(&refused));
    bed.runtime.remove(&id).await.unwrap();
}

async fn typed(bed: &Testbed) {
    let mut wanted = interactive("cat; echo over");
    wanted.spec.stdin_once = true;
    let (id, mut client) = attached(bed, &wanted).await;
    type_to(&mut client, "early\n").await;
    bed.runtime.start(&id).await.unwrap();
    assert_eq!(until(&mut client, "\n").await, "early\n");
    type_to(&mut client, "late").await;
    assert_eq!(until(&mut client, "late").await, "late");
    client.input.shutdown().await.unwrap();
    assert_eq!(rest(client).await, "over\n");
    assert_eq!(bed.runtime.wait(&id).await.unwrap().code, 0);
    bed.runtime.remove(&id).await.unwrap();
}

async fn typed_by_two(bed: &Testbed) {
    let (id, mut first) = attached(bed, &interactive("read a; read b; echo $a $b")).await;
    type_to(&mut first, "one\n").await;
    first.input.shutdown().await.unwrap();
    bed.runtime.start(&id).await.unwrap();
    assert_eq!(rest(first).await, "", "who has no more to type is let go");
    let mut second = bed.runtime.attach(&id).await.unwrap();
    type_to(&mut second, "two\n").await;
    assert_eq!(rest(second).await, "one two\n");
    // Without input nothing is typed, and nothing ends.
    let (deaf, mut client) = attached(bed, &container("cat; echo over")).await;
    type_to(&mut client, "unheard\n").await;
    client.input.shutdown().await.unwrap();
    bed.runtime.start(&deaf).await.unwrap();
    assert_eq!(rest(client).await, "over\n");
    for id in [id, deaf] {
        bed.runtime.remove(&id).await.unwrap();
    }
}

async fn on_a_terminal(bed: &Testbed) {
    let mut wanted = interactive("printf '$ '; read line; stty size; read line");
    wanted.spec.tty = true;
    let (id, mut client) = attached(bed, &wanted).await;
    bed.runtime.start(&id).await.unwrap();
    assert_eq!(until(&mut client, "$ ").await, "$ ");
    bed.runtime.resize(&id, Size { rows: 33, columns: 77 }).await.unwrap();
    type_to(&mut client, "size\n").await;
    assert_eq!(until(&mut client, "77\r\n").await, "size\r\n33 77\r\n");
    // Who leaves a terminal does not end its input.
    client.input.shutdown().await.unwrap();
    assert_eq!(rest(client).await, "");
    let mut next = bed.runtime.attach(&id).await.unwrap();
    type_to(&mut next, "end\n").await;
    assert_eq!(rest(next).await, "end\r\n");
    assert_eq!(bed.runtime.wait(&id).await.unwrap().code, 0);
    bed.runtime.remove(&id).await.unwrap();
}

async fn two_clients(bed: &Testbed) {
    let (id, mut first) = attached(bed, &interactive("read a; echo $a; read b; echo $b")).await;
    bed.runtime.start(&id).await.unwrap();
    let mut second = bed.runtime.attach(&id).await.unwrap();
    type_to(&mut first, "one\n").await;
    assert_eq!(join(until(&mut first, "\n"), until(&mut second, "\n")).await, ("one\n".to_owned(), "one\n".to_owned()));
    drop(first);
    type_to(&mut second, "two\n").await;
    assert_eq!(rest(second).await, "two\n");
    bed.runtime.remove(&id).await.unwrap();
}

async fn too_many(bed: &Testbed) {
    let (id, mut first) = attached(bed, &interactive("read line; echo $line")).await;
    let mut others = Vec::new();
    for _ in 1..64 {
        others.push(bed.runtime.attach(&id).await.unwrap());
    }
    bed.runtime.start(&id).await.unwrap();
    let one_more = bed.runtime.attach(&id).await.unwrap();
    assert_eq!(rest(one_more).await, "64 clients are already attached to this container\n");
    type_to(&mut first, "all\n").await;
    others.push(first);
    for client in others {
        assert_eq!(rest(client).await, "all\n");
    }
    bed.runtime.remove(&id).await.unwrap();
}

async fn much_output(bed: &Testbed) {
    let (id, client) = attached(bed, &container("seq 1 300000")).await;
    bed.runtime.start(&id).await.unwrap();
    let expected: String = (1..=300_000).map(|number| format!("{number}\n")).collect();
    let told = rest(client).await;
    assert!(told == expected, "{} bytes came, not {}", told.len(), expected.len());
    bed.runtime.remove(&id).await.unwrap();
}

async fn much_input(bed: &Testbed) {
    let mut wanted = interactive("cat");
    wanted.spec.stdin_once = true;
    let (id, Attached { mut input, output }) = attached(bed, &wanted).await;
    bed.runtime.start(&id).await.unwrap();
    let much: String = (1..=300_000).map(|number| format!("{number}\n")).collect();
    let type_all = async {
        input.write_all(much.as_bytes()).await.unwrap();
        input.shutdown().await.unwrap();
    };
    let ((), told) = join(type_all, rest(Attached { input: Box::pin(tokio::io::sink()), output })).await;
    assert!(told == much, "{} bytes came, not {}", told.len(), much.len());
    bed.runtime.remove(&id).await.unwrap();
}

async fn slow_client(bed: &Testbed) {
    let (id, client) = attached(bed, &container("seq 1 10000000")).await;
    bed.runtime.start(&id).await.unwrap();
    // It stands when the client's buffers are full: then its log grows no more.
    let mut before = 0;
    bed.until("it is held up", async || {
        let written = bed.written(&id).await.0.len();
        std::mem::replace(&mut before, written) == written && written > 0
    })
    .await;
    assert!(is_running(&bed.status(&id).await));
    bed.runtime.kill(&id, "SIGKILL").await.unwrap();
    assert_eq!(bed.runtime.wait(&id).await.unwrap().code, 137);
    let written = bed.written(&id).await.0;
    bed.runtime.remove(&id).await.unwrap();
    let told = rest(client).await;
    assert!(told == written, "{} bytes came, not {}", told.len(), written.len());
}

async fn removed_at_once(bed: &Testbed) {
    for code in 1..=10 {
        let (id, client) = attached(bed, &container(&format!("echo last; exit {code}"))).await;
        let removal = async {
            bed.runtime.wait(&id).await.unwrap();
            bed.runtime.remove(&id).await.unwrap();
        };
        let start = async { bed.runtime.start(&id).await.unwrap() };
        let ((exit, ()), _) = join(join(bed.runtime.wait(&id), removal), start).await;
        assert_eq!((exit.unwrap().code, rest(client).await.as_str()), (code, "last\n"));
        assert_eq!(bed.runtime.wait(&id).await.unwrap().code, code, "a moment too late");
    }
}

async fn never_started(bed: &Testbed) {
    let mut missing = container("");
    missing.spec.command = words(&["/no/such/program"]);
    let (fails, client) = attached(bed, &missing).await;
    bed.runtime.start(&fails).await.unwrap_err();
    assert_eq!(rest(client).await, "");
    let (stopped, client) = attached(bed, &container("exit 1")).await;
    let stop = async { bed.runtime.shutdown(&stopped, None).await.unwrap() };
    let (exit, _) = join(bed.runtime.wait(&stopped), stop).await;
    assert_eq!((exit.unwrap().code, rest(client).await.as_str()), (0, ""));
    let (removed, client) = attached(bed, &container("exit 1")).await;
    let removal = async { bed.runtime.remove(&removed).await.unwrap() };
    join(bed.runtime.wait(&removed), removal).await.0.expect_err("it never ran");
    assert_eq!(rest(client).await, "");
    for id in [fails, stopped] {
        bed.runtime.remove(&id).await.unwrap();
    }
}
