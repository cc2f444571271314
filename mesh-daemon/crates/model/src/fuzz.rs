//! Fuzz targets for the texts in a service's spec.

use mesh_base::cidr::Cidr;
use mesh_fuzz::Target;

use super::constraint::Constraint;
use super::id::TaskId;
use super::node::NodeDescription;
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
