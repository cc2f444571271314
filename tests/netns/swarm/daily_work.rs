//! A day's work from a laptop, over SSH with a pipeline's key, on tasks of another node.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use harness::nodes::Nodes;
use harness::workstation::{Workstation, noise};
use harness::{Proc, postgres};

use super::pages::{Step, steps};
use super::{IMAGE, formed, identities, plan, swarm, turn};

const DAILY_WORK: &str = include_str!("../../../docs/daily-work.md");
const HOST_UPGRADES: &str = include_str!("../../../docs/host-upgrades.md");
const LINE_TIMEOUT: Duration = Duration::from_secs(30);
/// The stack of the pages. Its entrypoint is a shell, which has the programs of busybox.
const SHOP: &str = r#"
x-postgres: &postgres
  image: postgres:drill
  user: postgres
  entrypoint: [sh, -c, '"$$@"', sh]
  stop_signal: SIGKILL
services:
  app:
    <<: *postgres
    command: [sh, -c, "until pg_isready -q; do sleep 0.2; done; psql -c 'table notes'; exec nc -ll -p 8000 -e true"]
    environment: {PGHOST: db, PGUSER: shop}
    volumes: ["/usr/lib/postgresql:/usr/lib/postgresql:ro", "/usr/lib/x86_64-linux-gnu:/usr/lib/x86_64-linux-gnu:ro"]
    deploy: {replicas: 2, restart_policy: {delay: 0s}}
  db:
    <<: *postgres
    user: root
    command:
      - sh
      - -c
      - |
        mkdir -p /var/run/postgresql; chown postgres $$PGDATA /var/run/postgresql
        exec /bin/setpriv --reuid 999 --regid 999 --clear-groups sh -c '
          test -e $$PGDATA/PG_VERSION || { initdb -NU shop && echo create database shop | postgres --single postgres; }
          echo host all all all trust >>$$PGDATA/pg_hba.conf; exec postgres -h "*"'
    environment: {PGDATA: /var/lib/postgresql/data}
    volumes: ["db:/var/lib/postgresql/data", "/usr/lib/postgresql:/usr/lib/postgresql:ro", "/usr/lib/x86_64-linux-gnu:/usr/lib/x86_64-linux-gnu:ro"]
    deploy: {labels: {mesh.allow-from: shop_app}}
volumes: {db: {}}
"#;

fn laptop(nodes: &Nodes) -> Result<Workstation> {
    let mut laptop = Workstation::new(&nodes.bed, &nodes.bed.clients[0], &nodes.nodes[0])?;
    laptop.use_ssh(&nodes.nodes[0])?;
    laptop.restrict_key(&nodes.nodes[0])?;
    Ok(laptop)
}

/// A command that does not end by itself is returned.
fn follow(nodes: &Nodes, laptop: &Workstation, step: &Step) -> Result<Option<Proc>> {
    if step.line.contains(" forward ") || step.line.contains("--follow") {
        let running = laptop.shell(step.line)?.spawn()?;
        nodes.until(step.line, |_| Ok(step.is_shown_in(&(running.stdout()? + &running.stderr()?))))?;
        return Ok(Some(running));
    }
    if step.line.contains(" -it ") {
        let output = laptop.typed(step.line)?.input(b"test -t 0 && echo $PGHOST$PGUSER; exit\n").run()?.stdout;
        ensure!(output.contains("dbshop"), "it has printed:\n{output}");
        return Ok(None);
    }
    let once = || {
        let output = laptop.shell(step.line)?.attempt()?;
        let is_refused = step.line.contains("--check") || step.shown.iter().any(|line| line.starts_with("Error"));
        let text = output.stdout + &output.stderr;
        ensure!(!text.contains("rpc error"), "{text}");
        ensure!(output.status.success() != is_refused && step.is_shown_in(&text), "{}:\n{text}", output.status);
        Ok(true)
    };
    // A reader is slower than this test, and would look again.
    let only_looks = [" doctor", " ls", " logs "].iter().any(|words| step.line.contains(words));
    if only_looks { nodes.until(step.line, |_| once()).map(drop) } else { once().map(drop) }?;
    Ok(None)
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn the_pages_of_daily_work_and_host_upgrades_work_as_they_are_written() {
    let _turn = turn();
    let mut nodes = formed(Nodes::start(&plan(2), &postgres::image().unwrap()).unwrap(), 1);
    let laptop = laptop(&nodes).unwrap();
    laptop.write("compose.yml", SHOP).unwrap();
    let availability = |to: &str| format!("meshctl node update --availability {to} node1");
    let deploy = "meshctl stack deploy --resolve-image never -c compose.yml shop";
    laptop.shell(&[&availability("pause"), deploy, &availability("active")].join(" && ")).unwrap().run().unwrap();

    let (day, database) = (steps(DAILY_WORK), identities(&nodes, 0, "shop_db").0);
    assert!(day.len() > 12, "the page has lost its commands");
    let running = Vec::from_iter(day.iter().map(|step| follow(&nodes, &laptop, step).context(step.line).unwrap()));
    assert_eq!(identities(&nodes, 0, "shop_db").0, database, "the database was restarted");
    let replace = "chmod 666 postgresql.conf && meshctl cp postgresql.conf shop_db:/var/lib/postgresql/data && \
                   meshctl exec shop_db sh -c 'stat -c %U:%a $PGDATA/postgresql.conf*'";
    assert_eq!(laptop.shell(replace).unwrap().run().unwrap().stdout, "postgres:600\npostgres:600\n");
    let rollback = laptop.shell("meshctl service rollback shop_app").unwrap().attempt().unwrap();
    assert!(rollback.stderr.contains("was a restart") && !rollback.status.success(), "{}", rollback.stderr);
    let audit = nodes.nodes[0].meshctl(&["audit"]).unwrap();
    let has = |action: &&str| audit.lines().any(|line| line.contains(*action) && line.contains("task=shop_db.1"));
    assert!(["exec", "copy-from", "copy-to"].iter().all(has) && !audit.contains("notes"), "{audit}");
    drop(running);

    for step in steps(HOST_UPGRADES) {
        if step.line == "meshctl node ls" {
            nodes.nodes[1].power_off(&nodes.bed).unwrap();
            nodes.nodes[1].plug(&nodes.bed).unwrap();
            nodes.nodes[1].start().unwrap();
        }
        follow(&nodes, &laptop, &step).context(step.line).unwrap();
    }
    nodes
        .until("the table is there", |_| Ok(laptop.shell("meshctl run shop_app psql -c 'table notes'")?.run().is_ok()))
        .unwrap();
}

/// Sends bytes to the forwarded port, closes that direction, and returns the answer.
fn echoed(nodes: &Nodes, bytes: &[u8]) -> Result<Vec<u8>> {
    let mut stream = nodes.bed.clients[0].ns.enter(|| TcpStream::connect("127.0.0.1:7001"))??;
    stream.set_read_timeout(Some(LINE_TIMEOUT))?;
    let (mut sending, mut answer) = (stream.try_clone()?, Vec::new());
    std::thread::scope(|scope| {
        scope.spawn(move || sending.write_all(bytes).and_then(|()| sending.shutdown(Shutdown::Write)));
        stream.read_to_end(&mut answer)
    })?;
    Ok(answer)
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn streams_and_files_arrive_whole_and_logs_outlast_their_tasks() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    let laptop = laptop(&nodes).unwrap();
    let shell = |line: &str| laptop.shell(line).unwrap().run().unwrap().stdout;
    let file = format!(
        "services: {{echo: {{image: '{IMAGE}', user: '7', stop_signal: SIGKILL, deploy: {{placement: {{constraints: [node.role==worker]}}}},
        tmpfs: ['/data:mode=1777'], entrypoint: [sh, -c, 'echo born $$HOSTNAME; echo other; exec nc -ll -p 7001 -e sh -c cat']}}}}"
    );
    laptop.write("compose.yml", file).unwrap();
    shell(
        "meshctl swarm update --task-history-limit 0 && meshctl stack deploy --resolve-image never -c compose.yml shop",
    );

    let mut forward = laptop.command("meshctl forward shop_echo 7001").unwrap().spawn().unwrap();
    forward.wait_line("Forwarding 127.0.0.1:7001", LINE_TIMEOUT).unwrap();
    let (service, bytes) = (nodes.ask(0, "/services/shop_echo").unwrap(), noise(8 << 20).unwrap());
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| assert!(echoed(&nodes, &bytes).unwrap() == bytes, "the bytes differ"));
        }
    });
    assert_eq!(nodes.ask(0, "/services/shop_echo").unwrap()["Version"], service["Version"]);
    let elsewhere = nodes.bed.clients[0].ns.enter(|| TcpStream::connect((nodes.bed.clients[0].ip4, 7001))).unwrap();
    assert!(elsewhere.is_err(), "it listens beyond the loopback");

    laptop.write("big", &bytes).unwrap();
    shell("mkdir -p 'a tree/empty' && mv big 'a tree/ä: b' && ln -s nowhere 'a tree/link'");
    shell(
        "meshctl cp './a tree' shop_echo:/data && meshctl cp 'shop_echo:/data/a tree' back && diff -r --no-dereference 'a tree' back",
    );
    assert_eq!(shell("meshctl exec shop_echo sh -c 'stat -c %u /data/*'"), "7\n");
    let cut = "tar -c 'a tree/ä: b' | head -c 1000000 | meshctl cp - shop_echo:/data";
    assert!(laptop.shell(cut).unwrap().run().is_err());
    shell("meshctl cp 'shop_echo:/data/a tree' again && diff -r --no-dereference back again");
    let missing = laptop.shell("meshctl cp shop_echo:/absent .").unwrap().attempt().unwrap();
    assert!(!missing.status.success() && missing.stderr.contains("has no /absent"), "{}", missing.stderr);

    // The signal goes to the whole process group, and so to ssh too.
    let mut command =
        laptop.shell("exec meshctl run --entrypoint sh shop_echo -c 'echo up; sleep 99'").unwrap().spawn().unwrap();
    command.wait_line("up", LINE_TIMEOUT).unwrap();
    assert_eq!(command.terminate(LINE_TIMEOUT).unwrap().status.code(), Some(143));
    assert_eq!(nodes.docker(1, &["ps", "-q"]).unwrap().lines().count(), 1, "the command runs on");

    let following = laptop.command("meshctl stack logs --follow --grep ^born shop").unwrap().spawn().unwrap();
    shell("meshctl service restart shop_echo");
    let between = jiff::Timestamp::now();
    shell("meshctl service restart shop_echo");
    assert_eq!(echoed(&nodes, b"again").unwrap(), b"again", "the port does not follow the service");
    nodes.until("three tasks have spoken", |_| Ok(following.stdout()?.lines().count() == 3)).unwrap();
    nodes
        .until("old tasks are removed", |nodes| Ok(nodes.ask(0, "/tasks")?.as_array().map(Vec::len) == Some(1)))
        .unwrap();
    let count = |options: &str| shell(&format!("meshctl stack logs {options} shop")).lines().count();
    let (since, until) = (format!("--since {between}"), format!("--until {between}"));
    assert_eq!(["", "--grep born", &since, &until].map(count), [6, 3, 2, 4]);
    nodes.nodes[1].kill().unwrap();
    let search = laptop.shell("meshctl stack logs --grep absent shop").unwrap().attempt().unwrap();
    assert!(!search.status.success() && search.stderr.contains("node node2 does not answer"), "{}", search.stderr);
    nodes.nodes[1].start().unwrap();
    super::until_ready(&nodes, 2);
    shell("meshctl stack rm shop");
    nodes.until("its containers are gone", |nodes| Ok(nodes.docker(1, &["ps", "-aq"])?.is_empty())).unwrap();
    assert_eq!(shell("meshctl service logs --grep born shop_echo").lines().count(), 3);
}
