//! Fuzz targets for the texts in a service's spec.

use mesh_base::cidr::Cidr;
use mesh_fuzz::Target;

use super::constraint::Constraint;
use super::container::ContainerSpec;
use super::extension;
use super::https;
use super::id::TaskId;
use super::node::NodeDescription;
use super::schedule::{SCHEDULE_LABEL, Schedule, TIMEOUT_LABEL, ZONE_LABEL};
use super::signal;
use super::task::Task;
use super::template::{Lookup, MAX_EXPANDED_BYTES, TemplateContext, fill};

/// A template takes bounded memory, reveals only the secrets that it names, and any text can be quoted in one.
#[test]
fn template() {
    let seeds = [
        r#"{{.Service.Name}}-{{ .Task.Slot }} {{index .Service.Labels "tier"}} {{.Service.Labels.tier}}"#,
        "a \n {{- /* }} */ -}} {{ `}}` }}{{ \"\\\"\" }}",
        r#"{{ if env "A" }}{{ secret "db" }}{{ else if eq .Task.Slot "2" "3" }}b{{ else }}c{{ end }}"#,
        r#"{{define "a"}}{{range $k, $v := .}}{{printf "%5s=%q" $k $v}}{{end}}{{end}}{{template "a" .Service.Labels}}"#,
        r#"{{ join (join (join "ab" "" "" "") "" "" "") "" (or (not "") "d") | and "x" | ne "y" }}"#,
    ];
    let mut task = Task::new(TaskId::from_u128(1), None, Default::default());
    task.service_labels.insert("tier".to_owned(), "front".to_owned());
    Target::new(seeds).max_heap_bytes(8 * MAX_EXPANDED_BYTES).run_text(move |text| {
        let lookup: Lookup =
            std::sync::Arc::new(|function, _| Ok(if function == "secret" { "\u{10ffff}" } else { "value" }.to_owned()));
        let filled = |text: &str| fill(text, &TemplateContext::new(&task, &NodeDescription::default()), Some(&lookup));
        if let Ok(filled) = filled(text) {
            assert!(filled.len() <= text.len() + MAX_EXPANDED_BYTES);
            assert!(text.contains("{{") || filled == text);
            assert!(
                !filled.contains('\u{10ffff}')
                    || ["secret", "\u{10ffff}", "\\u", "\\U", "%c"].iter().any(|it| text.contains(it))
            );
        }
        assert_eq!(filled(&format!("{{{{ {} }}}}", serde_json::json!(text))).as_deref(), Ok(text));
    });
}

/// Subnets and signals read the same in their plainest spelling, and white space around a constraint means nothing.
#[test]
fn spec_value() {
    let seeds = [
        "10.0.9.3/24",
        "fd00::1/64",
        "::ffff:10.0.0.1",
        "node.labels.zone == a",
        "node.ip!=10.0.0.0/8",
        "SIGRTMIN+3",
        "rtmax-1",
    ];
    Target::new(seeds).run_text(|text| {
        if let Some(subnet) = Cidr::or_host(text) {
            assert_eq!(subnet.to_string().parse(), Ok(subnet));
            assert!(subnet.network().contains(subnet.address) && subnet.overlaps(subnet.network()));
        }
        if let Ok(number) = signal::parse(text) {
            assert_eq!(signal::parse(&number.to_string()), Ok(number));
        }
        assert_eq!(Constraint::parse(&format!(" {text}\t")), Constraint::parse(text));
    });
}

/// The lines are the pattern, the zone and the timeout. A schedule that is accepted comes due at ever later times.
#[test]
fn schedule() {
    let seeds = [
        "17 3 * * *",
        "'@daily'\nAsia/Tokyo\n3600",
        "0/20 1-5,22 */2 jan-mar mon\nEurope/Berlin",
        "30 2 L * 5#2\nAustralia/Lord_Howe",
    ];
    Target::new(seeds).mutations(300).run_text(|text| {
        let labels = [SCHEDULE_LABEL, ZONE_LABEL, TIMEOUT_LABEL].into_iter().zip(text.split('\n'));
        match Schedule::parse(&labels.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()) {
            Ok(schedule) => {
                // The night in which the clocks of Europe go back.
                let (schedule, mut time) = (schedule.unwrap(), "2027-10-31T00:20:00.5Z".parse().unwrap());
                for _ in 0..3 {
                    let next = schedule.after(time).unwrap();
                    assert!(next > time, "{next} follows {time}");
                    time = next;
                }
            }
            Err(why) => assert!(why.contains(SCHEDULE_LABEL), "{why}"),
        }
    });
}

/// A label of `mesh.container` is refused by name, or grants only what its key says, and no device outside a plain path.
#[test]
fn container_label() {
    let seeds = [
        "privileged=true",
        "devices=/dev/a/:r, /dev/b:/dev/c:rw",
        "device_cgroup_rules=c 188:* rmw",
        "pid=host",
        "cpuset=0-2, 4",
        "cpu_shares=512",
        "ports=[::1]:53:5353/udp,127.0.0.1:80:80",
        "selinux=/a/:Z",
        "domainname=example.org",
    ];
    Target::new(seeds).run_text(|text| {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        let mut spec = ContainerSpec::default();
        spec.labels.insert(extension::label(key), value.to_owned());
        if let Err(why) = spec.extend() {
            return assert!(why.contains(extension::PREFIX), "{why}");
        }
        let read = spec.extensions;
        assert_eq!(read.is_privileged, (key, value.trim()) == ("privileged", "true"));
        assert!(read.host_namespaces.is_empty() || value.trim() == "host");
        assert!(read.loopback_ports.iter().all(|port| port.host_ip.is_some_and(|address| address.is_loopback())));
        for path in read.devices.iter().flat_map(|device| [&device.source, &device.target]) {
            assert!(path.starts_with('/') && path.split('/').all(|part| part != ".."), "{path}");
        }
    });
}

/// A list of sites that is accepted has nothing that Caddy would read as a placeholder or a pattern, and reads the same when it is written anew.
#[test]
fn sites() {
    Target::new(["shop.example.com:8000, *.a.test/api/v1/:80\r\nLocalhost.:1"]).run_text(|text| {
        let parse = |list: &str| https::parse(&[(https::SITES_LABEL.to_owned(), list.to_owned())].into());
        let Ok(sites) = parse(text) else { return };
        assert!(sites.iter().all(|site| !site.name().trim_start_matches("*.").contains(['{', '*', '%', '?', '\\'])));
        let written = Vec::from_iter(sites.iter().map(|site| format!("{}:{}", site.name(), site.port)));
        assert_eq!(parse(&written.join(",")), Ok(sites));
    });
}

/// A snippet that is accepted has closed its blocks, so whatever follows it is a directive.
#[test]
fn snippet() {
    let seeds =
        ["@a {\n not path `/b`\n}\nroute @a { # c\n respond \"d \\\" }\" 200\n}", "basic_auth {\r\n\tbob hash\r\n}"];
    Target::new(seeds).run_text(|text| {
        if https::snippet::check(text).is_ok() {
            assert!(https::snippet::check(&format!("{text}\nfile_server")).is_err());
        }
    });
}
