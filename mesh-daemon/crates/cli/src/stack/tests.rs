//! Tests of the Compose loader: error positions, interpolation and merging.

use std::path::Path;

use serde_json::{Value, json};

use super::compose::{self, Source, Stack};
use super::desired::DesiredStack;
use super::namespace::Namespace;
use crate::types::ServiceSpec;

fn sources(texts: &[&str]) -> Vec<Source> {
    let named = |(index, text): (usize, &&str)| Source { name: format!("{index}.yml"), text: (*text).to_owned() };
    texts.iter().enumerate().map(named).collect()
}

fn load(texts: &[&str], profiles: &[String]) -> Result<Stack, String> {
    let environment = [("TAG", "2"), ("N", "3"), ("TOK", "t")].map(|(name, value)| (name.to_owned(), value.to_owned()));
    compose::load(&sources(texts), Path::new("/here"), environment.into(), profiles, compose::Builds::Ignore)
        .map_err(|wrong| wrong.to_string())
}

/// As a new stack.
fn desired(texts: &[&str]) -> Result<DesiredStack, String> {
    let mut stack = load(texts, &[])?;
    let nodes = vec![mesh_model::permission::Permissions { is_privileged: true, devices: Vec::new() }];
    compose::keys::settle(&mut stack, &compose::keys::Deployed { is_mesh: true, nodes, ..Default::default() });
    DesiredStack::new(&stack, &Namespace::new("s").unwrap())
}

fn services(texts: &[&str]) -> Result<Vec<ServiceSpec>, String> {
    Ok(desired(texts)?.services.into_values().map(|service| service.spec).collect())
}

/// Compares members, each named by a JSON pointer.
#[track_caller]
fn assert_members(object: &impl serde::Serialize, expected: &Value) {
    for (pointer, value) in expected.as_object().unwrap() {
        assert_eq!(json!(object).pointer(pointer).unwrap_or(&Value::Null), value, "{pointer}");
    }
}

fn ports(spec: &ServiceSpec) -> String {
    let ports = spec.clone().with_defaults().endpoint_spec.unwrap().ports.into_iter();
    Vec::from_iter(ports.map(|port| format!("{}:{}/{}", port.published_port, port.target_port, port.protocol)))
        .join(" ")
}

#[test]
fn shared_memory_tmpfs_and_groups_become_fields_of_the_spec() {
    let keys = "shm_size: 1g, group_add: [audio, 999], tmpfs: [/tmp, '/run:size=1m,mode=755,uid=7,exec', /own]";
    let text = format!("services:\n  a: {{image: a, {keys}, volumes: [{{type: tmpfs, target: /own}}]}}");
    let expected = json!({
        "/Groups": ["audio", "999"],
        "/Mounts/1": {"Type": "tmpfs", "Target": "/tmp"},
        "/Mounts/2/TmpfsOptions": {"SizeBytes": 1 << 20, "Mode": 0o755, "Options": [["uid", "7"], ["exec"]]},
        "/Mounts/3": {"Type": "tmpfs", "Target": "/dev/shm", "TmpfsOptions": {"SizeBytes": 1 << 30}},
    });
    assert_members(&services(&[&text]).unwrap()[0].task_template.container_spec, &expected);
}

#[test]
fn errors_name_file_line_and_field() {
    for (text, message) in [
        (
            "services:\n  web:\n    build: .\n",
            "0.yml:2:3: invalid image reference for service web: no image specified; `--build` builds one",
        ),
        ("services:\n  a: {image: x}\n  a: {image: y}\n", "0.yml:3:3: duplicate key \"a\""),
        (
            "services:\n  web:\n    imag: a\n",
            "0.yml:3:5: services.web Additional property imag is not allowed: did you mean \"image\"?",
        ),
        ("services:\n  web:\n    image: a\n    init: maybe\n", "0.yml:4:5: services.web.init must be a boolean"),
        (
            "services:\n  web:\n    image: a\n    ports: 80\n    tty: 7\n",
            "0.yml:4:5: services.web.ports must be a list\n0.yml:5:5: services.web.tty must be a boolean",
        ),
        (
            "services:\n  web:\n    image: a\n    ports:\n      - \"x:80\"\n",
            "0.yml:5:9: services.web.ports.0: invalid hostPort: x",
        ),
        (
            "services:\n  web:\n    image: a\n    networks: [none]\n",
            "0.yml:4:16: service web: undefined network \"none\"",
        ),
        (
            "services:\n  web:\n    image: a\n    volumes: [\"data:/d\"]\n",
            "0.yml:4:15: service web: undefined volume \"data\"",
        ),
        (
            "services:\n  web:\n    image: a\n    secrets:\n    - key\n",
            "0.yml:5:7: service web: undefined secret \"key\"",
        ),
        (
            "services:\n  web:\n    image: a\n    deploy:\n      mode: global\n      replicas: 2\n",
            "0.yml:6:7: services.web.deploy.replicas: replicas can only be used with replicated or replicated-job mode",
        ),
        (
            "services:\n  web:\n    image: a\n    deploy:\n      update_config: {delay: 10}\n",
            "0.yml:5:23: services.web.deploy.update_config.delay must be a duration such as 1m30s",
        ),
        (
            "services:\n  web:\n    image: a\n    deploy: {resources: {limits: {memory: 1q}}}\n",
            "0.yml:4:35: services.web.deploy.resources.limits.memory: invalid size: '1q'",
        ),
        (
            "services:\n  web:\n    image: a\n    memswap_limit: 1g\n",
            "0.yml:4:5: service web: memswap_limit includes the memory, and needs a memory limit that is not above it",
        ),
        ("version: \"4.0\"\nservices: {}\n", "0.yml:1:1: unsupported Compose file version: 4.0"),
        (
            "services:\n  web:\n    image: a:${NONE:?say which}\n",
            "0.yml:3:5: services.web.image: required variable NONE is missing a value: say which",
        ),
        (
            "services:\n  web:\n    image: a:$1\n",
            "0.yml:3:5: invalid interpolation format for services.web.image: \"a:$1\"; you may need to escape any $ with another $",
        ),
        (
            "services: {}\nsecrets:\n  key:\n    file: none\n",
            "0.yml:4:5: secrets.key.file: /here/none: no such file or directory",
        ),
        (
            "name:\u{a0}a\nservices: {}\n",
            "0.yml:2:9: mapping values are not allowed in this context: the file has no-break spaces: use plain spaces",
        ),
        ("- a\n", "0.yml:1:1: top-level object must be a mapping"),
    ] {
        assert_eq!(services(&[text]).unwrap_err(), message);
    }
}

#[test]
fn invalid_yaml_is_reported_with_its_line() {
    for text in ["services:\n  web: [\n", "services:\n  a: 1\n  a: 2\n", "services:\n\tweb: {}\n", "a: &a [*a]\n"] {
        let message = services(&[text]).unwrap_err();
        assert!(message.starts_with("0.yml") && !message.contains(" at line "), "{message}");
    }
}

#[test]
fn a_file_that_is_too_long_says_where_it_is() {
    let text = format!("services: {{}}\nx-many:\n{}", "- 0\n".repeat(500_000));
    let message = "0.yml:499998:3: the file has more than 500000 keys and values: split it into several stacks";
    assert_eq!(services(&[&text]).unwrap_err(), message);
}

#[test]
fn variables_give_numbers_and_words() {
    let spec = &services(&["services:\n  web:\n    image: a:${TAG}\n    deploy: {replicas: $N}\n"]).unwrap()[0];
    assert_eq!(spec.task_template.container_spec.as_ref().unwrap().image, "a:2");
    assert_eq!(spec.mode.replicated.as_ref().unwrap().replicas, Some(3));
}

#[test]
fn a_later_file_is_put_over_an_earlier_one() {
    let base = "services:\n  web:\n    image: a\n    command: one two\n    environment: {A: 1, B: 2}\n    ports: ['80:80']\n    cap_add: [NET_ADMIN]\n";
    let later = "services:\n  web:\n    command: three\n    environment: [B=3]\n    ports: ['81:81', '80:80']\n    cap_add: [SYS_TIME]\n  db:\n    image: b\n";
    let both = services(&[base, later]).unwrap();
    let names: Vec<_> = both.iter().map(|spec| spec.name.as_str()).collect();
    assert_eq!(names, ["s_db", "s_web"]);
    let container = both[1].task_template.container_spec.as_ref().unwrap();
    assert_eq!((container.image.as_str(), &container.args), ("a", &vec!["three".to_owned()]));
    assert_eq!(container.env, ["A=1", "B=3"]);
    assert_eq!(container.capability_add, ["CAP_NET_ADMIN", "CAP_SYS_TIME"]);
    let ports: Vec<_> = both[1].endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports).collect();
    assert_eq!(ports.iter().map(|port| port.published_port).collect::<Vec<_>>(), [80, 81]);
}

#[test]
fn what_is_left_out_is_reported() {
    let text = "services:\n  web:\n    image: a:$NONE\n    build: .\n    expose: [80]\n    networks: {default: {priority: 1}}\n";
    let stack = load(&[text], &[]).unwrap();
    assert_eq!(
        stack.diagnostics.take_warnings(),
        [
            "0.yml:4:5: services.web.build has no effect without --build",
            "0.yml:6:26: services.web.networks.default.priority has no effect",
            "The \"NONE\" variable is not set. Defaulting to a blank string.",
        ]
    );
}

#[test]
fn the_output_of_docker_compose_config_is_read() {
    let stack = desired(&[include_str!("compose_config.yml")]).unwrap();
    assert_eq!(Vec::from_iter(stack.services.keys()), ["db", "migrate", "web"]);
    let web = &stack.services["web"].spec;
    assert_eq!(ports(web), "0:82/tcp 53:53/udp 81:81/tcp 83:83/tcp 8080:80/tcp 9000:90/tcp 9001:90/tcp");
    let expected = json!({
        "/Args": ["echo", "$HOME"],
        "/Hosts": ["10.0.0.1 a", "10.0.0.2 a", "::1 b", "::2 c"],
        "/DNSConfig/Options": ["ndots:2"],
        "/Mounts/3/BindOptions": null,
        "/Mounts/4/BindOptions": {"CreateMountpoint": true},
        "/Mounts/5/BindOptions": {"NonRecursive": true},
        "/Mounts/7/VolumeOptions/Subpath": "x",
        "/Mounts/8/TmpfsOptions": {"SizeBytes": 1 << 20, "Mode": 0o1777},
        "/Secrets/1/File/Mode": 0o440,
        "/Configs/0/ConfigName": "shop_c-74e27565",
    });
    assert_members(&web.task_template.container_spec, &expected);
    let limits = json!({"NanoCPUs": 500_000_000, "MemoryBytes": 64 << 20, "Pids": 10});
    assert_members(web, &json!({"/Mode/Replicated/Replicas": 2, "/TaskTemplate/Resources/Limits": limits}));
    let job = json!({"/Mode": {"ReplicatedJob": {}}, "/TaskTemplate/RestartPolicy/Condition": "none"});
    assert_members(&stack.services["migrate"].spec, &job);
    let network = json!({"/Driver": "overlay", "/EnableIPv6": true, "/IPAM/Config/0/Gateway": "10.9.0.1"});
    assert_members(&stack.networks.own["shop_front"].spec, &network);
    let payloads = stack.payloads.iter().map(|(_, payload)| format!("{} {}", payload.spec.name, payload.spec.data));
    assert_eq!(Vec::from_iter(payloads), ["shop_tok dA==", "shop_c-74e27565 YT0kNQo="]);
}

#[test]
fn what_stack_config_prints_is_the_same_stack() {
    let text = include_str!("compose_config.yml");
    let printed = serde_saphyr::to_string(&load(&[text], &[]).unwrap().tree).unwrap();
    assert_eq!(services(&[&printed]).unwrap(), services(&[text]).unwrap());
    let old = load(&["version: 3.10\nservices: {a: {depends_on: [b], command: null}}\nvolumes:\n"], &[]).unwrap();
    assert_eq!(json!(old.tree), json!({"services": {"a": {"depends_on": ["b"]}}}));
}

#[test]
fn numbers_stand_for_text() {
    let text = "# é\nx-a: &a {user: 01000}\nx-b: &b 1.10\nservices:\n  a:\n    <<: *a\n    image: a
    command: [chmod, 0755, *b, true]
    environment: {A: 9223372036854775808, B: 18446744073709551617, C: 1.10}";
    let expected = json!({"/User": "01000", "/Args": ["chmod", "0755", "1.10", "true"],
        "/Env": ["A=9223372036854775808", "B=18446744073709551617", "C=1.10"]});
    assert_members(&services(&[text]).unwrap()[0].task_template.container_spec, &expected);
}

#[test]
fn a_later_file_replaces_what_cannot_be_there_twice() {
    let base = "networks: {n: }\nservices:\n  a: {image: a, ports: ['80:80', '53:53', '53:53/udp', 7], user: u,
      networks: {n: {aliases: [x, y]}}, healthcheck: {test: one}, ulimits: {nofile: 1, nproc: 2}, dns: [1.1.1.1]}";
    let later = "services:\n  a: {ports: [{published: 80, target: 81, mode: host}, 8], user: !reset null,
      networks: {n: {aliases: [x]}}, healthcheck: {test: two}, ulimits: {nofile: 3}, dns: !override [2.2.2.2]}";
    let spec = &services(&[base, later]).unwrap()[0];
    assert_eq!(ports(spec), "0:7/tcp 0:8/tcp 53:53/tcp 53:53/udp 80:81/tcp");
    assert_eq!(spec.task_template.networks[0].aliases, ["x", "a"]);
    let expected = json!({"/User": null, "/Healthcheck/Test": ["CMD-SHELL", "two"], "/Ulimits/0/Soft": 3,
        "/Ulimits/1/Soft": 2, "/DNSConfig/Nameservers": ["2.2.2.2"]});
    assert_members(&spec.task_template.container_spec, &expected);
}

#[test]
fn all_errors_of_a_file_are_reported_once() {
    let long = "x".repeat(63);
    let lines = [
        ("services:", ""),
        ("  v1.2:", "name must be valid as a DNS name component: \"s_v1.2\""),
        ("    imag: a", "did you mean \"image\"?"),
        ("    healthcheck: {test: [ready]}", "must start with CMD, CMD-SHELL or NONE"),
        ("    ports: [{target: 80, host_ip: 127.0.0.1}]", "the port needs a number"),
        ("    gpus: all", "generic_resources"),
        ("    env_file: [{path: none, required: false}, {path: gone}]", "/here/gone: no such file"),
        ("    depends_on: {db: {condition: service_healthy}}", "\"db\", which is undefined"),
        ("    volumes:", ""),
        ("    - a:/a", "undefined volume"),
        ("    - {type: bind, source: '${A:?}', target: /b}", "required variable A"),
        (&format!("  {long}: {{image: a}}"), "(65 characters)"),
        ("  a: {image: a, depends_on: {b: {condition: service_healthy}}}", "cycle: a -> b -> a"),
        ("  b: {image: a, depends_on: [a]}", ""),
        ("networks: {'n-${N}': }", "keys take no variables"),
        (&format!("secrets: {{{long}: {{environment: N}}}}"), "only 64"),
        ("configs: {c: {content: a, file: b}}", "exactly one of"),
    ];
    let report = services(&[&lines.map(|(line, _)| line).join("\n")]).unwrap_err();
    let expected = Vec::from_iter((1..).zip(lines).filter(|(_, (_, error))| !error.is_empty()));
    assert_eq!(report.lines().count(), expected.len(), "{report}");
    for (line, (number, (_, error))) in report.lines().zip(expected) {
        assert!(line.starts_with(&format!("0.yml:{number}:")) && line.contains(error), "{line}");
    }
}

#[test]
fn profiles_select_services_and_their_secrets() {
    let text = "services: {a: {}, b: {profiles: [x, y], secrets: [s]}, c: {profiles: [z]}}\nsecrets: {s: {file: s}}";
    for (profile, inactive) in [("", "bc"), ("y", "c"), ("*", "")] {
        let stack = load(&[text], &[profile.to_owned()]).unwrap();
        assert_eq!(String::from_iter(stack.inactive), inactive);
        assert_eq!(json!(stack.tree)["secrets"]["s"].is_null(), inactive.contains('b'));
    }
}

#[test]
fn only_conditions_and_jobs_hold_services_back() {
    let text = "services:
  db: {depends_on: [log, undefined]}
  log: {depends_on: [db]}
  migrate: {depends_on: [db]}
  web: {depends_on: {migrate: {condition: service_completed_successfully}}}
  proxy: {depends_on: [web]}";
    let stack = load(&[text], &[]).unwrap();
    stack.diagnostics.check().unwrap();
    for (unready, expected) in [("db migrate", "migrate proxy web"), ("migrate", "proxy web"), ("", "")] {
        let blocked = mesh_deployment::planner::blocked(&stack.dependencies, &unready.split(' ').collect());
        assert_eq!(Vec::from_iter(blocked).join(" "), expected);
    }
}

#[test]
fn entries_without_an_effect_get_a_warning() {
    let folder = tempfile::tempdir().unwrap();
    for (keys, expected) in [
        ("depends_on: [zz]", "undefined service \"zz\""),
        ("extra_hosts: [foo]", "\"foo\" has no effect"),
        ("extra_hosts: ['foo:bar', 'a:::1', 'b=host-gateway']", "\"foo:bar\" has no effect"),
    ] {
        let text = format!("services:\n  a: {{{keys}}}\n");
        let stack =
            compose::load(&sources(&[&text]), folder.path(), compose::Environment::new(), &[], compose::Builds::Ignore)
                .unwrap();
        let warnings = stack.diagnostics.take_warnings();
        assert_eq!(warnings.len(), usize::from(!expected.is_empty()), "{keys}: {warnings:?}");
        assert!(warnings.concat().contains(expected), "{keys}: {warnings:?}");
    }
}

#[test]
fn names_are_unique_in_any_case() {
    let configs = |second: &str| format!("configs:\n  a: {{name: c, content: x}}\n  b: {{name: c, content: {second}}}");
    assert_eq!(desired(&[&configs("x")]).unwrap().payloads.len(), 1);
    for text in [configs("z").as_str(), "services: {z: {image: a}, Z: {image: a}}"] {
        assert!(services(&[text]).unwrap_err().contains("name conflicts with"), "{text}");
    }
}

#[test]
fn an_overridden_value_is_not_checked() {
    let base = "services: {a: {image: a, ports: ['localhost:80:80'], env_file: gone}}";
    let later = "services: {a: {ports: !override ['80:80'], env_file: !reset null}}";
    assert_eq!(ports(&services(&[base, later]).unwrap()[0]), "80:80/tcp");
}

#[test]
fn port_ranges_expand_to_a_bounded_number_of_ports() {
    let text = format!("services: {{a: {{image: a, ports: [{}]}}}}", "1-4096,".repeat(17));
    let refused = load(&[&text], &[]).unwrap().diagnostics.check().unwrap_err();
    assert!(refused.ends_with("services.a.ports.16: the files have more than 65536 ports"), "{refused}");
}

#[test]
fn an_anchor_has_any_number_of_aliases_but_a_bounded_expansion() {
    let shared = String::from_iter((0..120).map(|number| format!("  s{number}: *a\n")));
    assert_eq!(services(&[&format!("x-a: &a {{image: a}}\nservices:\n{shared}")]).unwrap().len(), 120);
    let doubled = String::from_iter((0..40).map(|n| format!("x-{n}: &a{} [*a{n}, *a{n}]\n", n + 1)));
    assert!(load(&[&format!("x-a: &a0 {}\n{doubled}", "a".repeat(1 << 16))], &[]).is_err());
}

#[test]
fn circles_and_growth_of_extends_and_include_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: String| std::fs::write(folder.path().join(name), text).unwrap();
    write("a.yml", "include: [b.yml]\nservices: {a: {extends: {file: b.yml, service: b}}}".to_owned());
    write("b.yml", "include: [./a.yml]\nservices: {b: {extends: {file: a.yml, service: a}}}".to_owned());
    (0..30).for_each(|n| write(&format!("{n}.yml"), format!("include: [{0}.yml, {0}.yml]", n + 1)));
    write("30.yml", "services: {}".to_owned());
    for (text, expected) in [
        ("include: [a.yml]", "include is circular"),
        (
            "services: {x: {extends: {file: a.yml, service: a}}}",
            "extends is circular, or deeper than 32 services: x -> a -> b -> a",
        ),
        ("services: {x: {extends: x}}", "x -> x"),
        ("services: {x: {extends: {file: 30.yml, service: y}}}", "cannot extend service \"y\": it is not defined in /"),
        ("include: [gone.yml]", "gone.yml: no such file"),
        ("include: [0.yml]", "more than 1000 files"),
        ("services: {a: {volumes_from: [b]}, b: {volumes_from: [a]}}", "it is circular"),
    ] {
        let stack =
            compose::load(&sources(&[text]), folder.path(), compose::Environment::new(), &[], compose::Builds::Ignore);
        let report = stack.unwrap().diagnostics.check().unwrap_err();
        assert!(report.contains(expected), "{report}");
    }
}
