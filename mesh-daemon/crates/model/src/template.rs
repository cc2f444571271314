//! Expands templates such as `{{.Service.Name}}` in host names, environment variables, mounts and payloads.
//!
//! The language is Go's `text/template`, with SwarmKit's fields and functions. This module supplies those, and bounds the memory
//! and time of an expansion: managers run it too.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use gotmpl::parse::{Node, TextNode};
use gotmpl::{MissingKey, Template, TemplateError, Value};
use regex::{Captures, Regex};

use crate::node::NodeDescription;
use crate::task::Task;

/// Maximum total size of the values in all templates of a task, including intermediate ones; beyond it the task is
/// rejected. Nested `join`s grow exponentially.
pub(super) const MAX_EXPANDED_BYTES: usize = 16 << 20;
/// The library's limit for the width of a verb of `printf`.
const MAX_WIDTH: usize = 1 << 16;
/// Marks places in a text while the library works on it. Unicode reserves it for such use.
const MARK: char = '\u{fdd0}';
/// The built-in functions whose result can be larger than their arguments.
const GROWING: [&str; 6] = ["print", "printf", "println", "html", "js", "urlquery"];

/// Evaluates `secret "db"`, `config "a"` and `env "B"`, given the function and its argument.
pub(crate) type Lookup = Arc<dyn Fn(&str, &str) -> Result<String, String> + Send + Sync>;

/// The fields available to the templates of one task.
#[derive(Debug, Clone)]
pub struct TemplateContext {
    fields: Value,
    /// How the library and how Go print each struct among the fields, the outermost first.
    structs: Vec<(String, String)>,
    budget: Arc<Budget>,
}

impl TemplateContext {
    /// The values that the templates of a task may name.
    pub fn new(task: &Task, description: &NodeDescription) -> Self {
        let text = |text: &str| Value::String(text.into());
        let id = |id: Option<String>| text(&id.unwrap_or_default());
        let node = id(task.node_id.map(|node| node.to_string()));
        let labels = task.service_labels.iter().map(|(name, value)| (name.as_str().into(), text(value)));
        let mut structs = Vec::new();
        let mut of = |fields: &[(&str, Value)]| {
            let printed = fields.iter().map(|(_, value)| as_go_prints(value.to_string(), &structs));
            let printed = format!("{{{}}}", printed.collect::<Vec<_>>().join(" "));
            let map =
                Value::Map(Arc::new(fields.iter().map(|(name, value)| ((*name).into(), value.clone())).collect()));
            structs.insert(0, (map.to_string(), printed));
            map
        };
        let platform = &description.platform;
        let platform = of(&[("Architecture", text(&platform.architecture)), ("OS", text(&platform.os))]);
        let slot = if task.slot == 0 { node.clone() } else { text(&task.slot.to_string()) };
        let service = id(task.acts_as().map(|service| service.to_string()));
        let labels = Value::Map(Arc::new(labels.collect::<BTreeMap<_, _>>()));
        let all = [
            ("Service", of(&[("ID", service), ("Name", text(&task.service_name)), ("Labels", labels)])),
            ("Node", of(&[("ID", node), ("Hostname", text(&description.hostname)), ("Platform", platform)])),
            ("Task", of(&[("ID", text(&task.id.to_string())), ("Name", text(&task.name())), ("Slot", slot)])),
        ];
        Self { fields: of(&all), structs, budget: Arc::default() }
    }
}

/// The library has maps in place of structs, and would print their keys.
fn as_go_prints(text: String, structs: &[(String, String)]) -> String {
    let replace = |text: String, (map, printed): &(String, String)| text.replace(map, printed);
    if text.contains("map[") { structs.iter().fold(text, replace) } else { text }
}

/// Expands a template. Only configs and secrets have a `lookup`.
pub fn fill(text: &str, facts: &TemplateContext, lookup: Option<&Lookup>) -> Result<String, String> {
    if !text.contains("{{") {
        return Ok(text.to_owned());
    }
    let filled = execute(text, facts, lookup).or_else(|error| match with_indexed_labels(text) {
        indexed if indexed == text => Err(error),
        indexed => execute(&indexed, facts, lookup),
    });
    facts.budget.check(0).and(filled).map(|filled| as_go_prints(filled, &facts.structs)).map_err(|error| match error {
        TemplateError::MissingKey { key } => format!("\".{key}\" is not a known field"),
        TemplateError::Exec(why) => why,
        other => other.to_string(),
    })
}

/// mesh also takes `.Service.Labels.NAME` for a label that is missing, or whose name is no identifier.
fn with_indexed_labels(text: &str) -> String {
    static PATTERNS: LazyLock<[Option<Regex>; 2]> =
        LazyLock::new(|| [r"(?s)\{\{.*?\}\}", r#"\.Service\.Labels\.([^\s()|"`}]+)"#].map(|it| Regex::new(it).ok()));
    let [Some(action), Some(label)] = &*PATTERNS else { return text.to_owned() };
    let indexed = |action: &Captures<'_>| label.replace_all(&action[0], "(index .Service.Labels `$1`)").into_owned();
    action.replace_all(text, indexed).into_owned()
}

fn execute(text: &str, facts: &TemplateContext, lookup: Option<&Lookup>) -> Result<String, TemplateError> {
    // A pass of a loop or a call of a template does at most the work of the whole text.
    let passes = u64::try_from(MAX_EXPANDED_BYTES / text.len()).unwrap_or(1).max(1);
    let template = Template::new("template").missing_key(MissingKey::Error).max_range_iters(passes);
    // The library takes a stray `end` or `else` for the end of the text. Errors of syntax come first, without the mark.
    let marked = template.clone().parse(text).map(|_| format!("{text}{MARK}"))?;
    let mut template = with_functions(template, &facts.budget, lookup).parse(&marked)?;
    let call: Arc<str> = " ".into();
    for name in template.templates().into_iter().map(str::to_owned).collect::<Vec<_>>() {
        if let Some(mut body) = template.lookup(&name).cloned() {
            body.nodes.insert(0, Node::Text(TextNode { pos: body.pos, text: Arc::clone(&call) }));
            template = template.add_parse_tree(&name, body);
        }
    }
    let mut output = Output { text: String::new(), budget: &facts.budget, call: &call, call_bytes: text.len() };
    template.execute_fmt(&mut output, &facts.fields)?;
    let stray = || TemplateError::Exec("unexpected end or else".to_owned());
    output.text.strip_suffix(MARK).map(str::to_owned).ok_or_else(stray)
}

fn with_functions(mut template: Template, budget: &Arc<Budget>, lookup: Option<&Lookup>) -> Template {
    for name in GROWING {
        let budget = Arc::clone(budget);
        template = template.func(name, move |arguments| budget.charged(built_in(name, arguments, &budget)?));
    }
    for name in ["secret", "config", "env"] {
        let (budget, lookup) = (Arc::clone(budget), lookup.cloned());
        template = template.func(name, move |arguments| match (&lookup, arguments) {
            (Some(lookup), [Value::String(target)]) => {
                budget.charged(lookup(name, target).map_err(TemplateError::Exec)?)
            }
            (Some(_), _) => Err(invalid(name)),
            (None, _) => Err(TemplateError::Exec(format!("\"{name}\" is only available in configs and secrets"))),
        });
    }
    let budget = Arc::clone(budget);
    let join = move |arguments: &[Value]| {
        let (between, parts) = arguments.split_first().ok_or_else(|| invalid("join"))?;
        budget.check(size(between).saturating_mul(parts.len()).saturating_add(parts.iter().map(size).sum()))?;
        budget.charged(parts.iter().map(Value::to_string).collect::<Vec<_>>().join(&between.to_string()))
    };
    template.func("join", join).func("index", |arguments| match arguments {
        // The zero value of Go's map of strings.
        [Value::Map(map), Value::String(key)] => Ok(map.get(key).cloned().unwrap_or_else(|| Value::String("".into()))),
        [Value::String(text), Value::Int(at)] => {
            let byte = usize::try_from(*at).ok().and_then(|at| text.as_bytes().get(at));
            byte.map(|byte| Value::Int((*byte).into())).ok_or_else(|| invalid("index"))
        }
        _ => Err(invalid("index")),
    })
}

/// Calls a built-in function, if its result is sure to be of bounded size. The library offers them only to templates.
fn built_in(name: &str, arguments: &[Value], budget: &Budget) -> Result<String, TemplateError> {
    let largest = arguments.iter().map(size).max().unwrap_or_default();
    let verbs =
        arguments.first().filter(|_| name == "printf").map_or(0, |format| format.to_string().matches('%').count());
    budget.check(verbs.saturating_mul(largest + MAX_WIDTH).saturating_add(arguments.iter().map(size).sum()))?;
    let mut call = format!("{{{{{name}");
    (0..arguments.len()).try_for_each(|at| write!(call, " (index . {at})")).map_err(|_| invalid(name))?;
    let call = |arguments: &[Value]| gotmpl::execute(&format!("{call}}}}}"), &Value::List(arguments.into()));
    match arguments {
        [Value::String(format), rest @ ..] if verbs > 0 => {
            with_zeros(format, |format| call(&[&[Value::String(format.into())], rest].concat()))
        }
        _ => call(arguments),
    }
}

/// Go pads a string with zeros for `%02s`, which is the usual way to number by `.Task.Slot`. The library pads with spaces.
fn with_zeros(format: &str, printf: impl Fn(&str) -> Result<String, TemplateError>) -> Result<String, TemplateError> {
    static PATTERNS: LazyLock<[Option<Regex>; 2]> = LazyLock::new(|| {
        [r"%%|%0(\d{1,4})s".to_owned(), format!("(?s){MARK}([0-9]{{1,4}}) (.*?){MARK}")].map(|it| Regex::new(&it).ok())
    });
    let [Some(verb), Some(marked)] = &*PATTERNS else { return printf(format) };
    let mark = |verb: &Captures<'_>| {
        verb.get(1).map_or_else(|| "%%".to_owned(), |width| format!("{MARK}{} %s{MARK}", width.as_str()))
    };
    let pad = |found: &Captures<'_>| format!("{:0>1$}", &found[2], found[1].parse().unwrap_or(0));
    let format = verb.replace_all(format, mark);
    printf(&format).map(|text| marked.replacen(&text, format.matches(MARK).count().max(1), pad).into_owned())
}

fn size(value: &Value) -> usize {
    if let Value::String(text) = value { text.len() } else { value.to_string().len() }
}

fn invalid(function: &str) -> TemplateError {
    TemplateError::Exec(format!("\"{function}\" has invalid arguments"))
}

/// The bytes that count against [`MAX_EXPANDED_BYTES`] so far.
#[derive(Debug, Default)]
struct Budget(AtomicUsize);

impl Budget {
    fn check(&self, more: usize) -> Result<(), TemplateError> {
        if self.0.load(Ordering::Relaxed).saturating_add(more) > MAX_EXPANDED_BYTES {
            return Err(TemplateError::Exec(format!(
                "the templates of a task expand to more than {MAX_EXPANDED_BYTES} bytes"
            )));
        }
        Ok(())
    }

    fn charge(&self, bytes: usize) -> Result<(), TemplateError> {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        self.check(0)
    }

    fn charged(&self, text: String) -> Result<Value, TemplateError> {
        self.charge(text.len()).map(|()| Value::String(text.into()))
    }
}

struct Output<'a> {
    text: String,
    budget: &'a Budget,
    /// Each named template begins by writing this very string, so that its calls are counted.
    call: &'a str,
    call_bytes: usize,
}

impl fmt::Write for Output<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let (text, bytes) = if std::ptr::eq(text, self.call) { ("", self.call_bytes) } else { (text, text.len()) };
        self.budget.charge(bytes).map_err(|_| fmt::Error)?;
        self.text.push_str(text);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts() -> TemplateContext {
        let mut task = Task::new(crate::id::TaskId::from_u128(1), None, Default::default());
        (task.slot, task.service_name) = (3, "web".to_owned());
        task.service_labels = [("tier", "front"), ("com.a-b", "c")].map(|(name, is)| (name.into(), is.into())).into();
        let mut node = NodeDescription::default();
        (node.platform.architecture, node.platform.os) = ("x86_64".to_owned(), "linux".to_owned());
        TemplateContext::new(&task, &node)
    }

    fn filled(text: &str) -> Result<String, String> {
        let lookup: Lookup = Arc::new(|function, name| match (function, name) {
            ("secret", "db") => Ok("pa}}ss".to_owned()),
            ("env", "SET") => Ok("x".to_owned()),
            ("env", _) => Ok(String::new()),
            _ => Err(format!("there is no {function} {name}")),
        });
        fill(text, &facts(), Some(&lookup))
    }

    #[test]
    fn templates_are_filled_as_go_fills_them() {
        for (text, expected) in [
            ("{{.Service.Name}}-{{ .Task.Slot }}", "web-3"),
            (r#"{{index .Service.Labels "tier"}} {{.Service.Labels.tier}}"#, "front front"),
            (r#"password={{ secret "db" }};"#, "password=pa}}ss;"),
            (r#"a {{- /* why "not}} */ -}} b"#, "ab"),
            ("a \n {{- \"b\" -}} \n c", "abc"),
            (r#"{{ "}}" }}{{ `\"` }}{{ "\"" }}"#, r#"}}\"""#),
            (r#"{{ if env "SET" }}on{{ else }}off{{ end }}"#, "on"),
            (r#"{{ if env "NONE" }}{{ secret "none" }}{{ else if eq .Task.Slot "2" "3" }}b{{ else }}c{{ end }}"#, "b"),
            (r#"{{ if not (env "NONE") }}{{ if ne "a" "a" }}1{{ else }}2{{ end }}{{ end }}"#, "2"),
            (r#"{{ if "" }}{{ if "a" }}1{{ else }}2{{ end }}{{ else }}3{{ end }}"#, "3"),
            (r#"{{ "SET" | env | eq "x" }} {{ join "," "a" "b" }} {{ or (env "NONE") "d" }}"#, "true a,b d"),
            (
                r#"{{printf "app-%02s" .Task.Slot}} {{slice .Service.Name 0 2}} {{.Node.Platform}}"#,
                "app-03 we {x86_64 linux}",
            ),
            ("{{range $k, $v := .Service.Labels}}{{$k}}={{$v}},{{end}}", "com.a-b=c,tier=front,"),
            (r#"{{define "x"}}<{{.}}>{{end}}{{with .Task}}{{template "x" .Slot}}{{end}}"#, "<3>"),
            (r#"[{{index .Service.Labels "none"}}] {{"a b" | urlquery}} {{print 1 2}}"#, "[] a+b 1 2"),
            (".Service.Labels.a [{{.Service.Labels.none}}] {{ .Service.Labels.com.a-b }}", ".Service.Labels.a [] c"),
        ] {
            assert_eq!(filled(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn nested_joins_do_not_grow_without_limit() {
        let nested =
            |depth| (0..depth).fold("`x`".to_owned(), |inner, _| format!("(join {inner}{})", " ``".repeat(11)));
        assert_eq!(filled(&format!("{{{{ {} }}}}", nested(3))), Ok("x".repeat(1000)));
        assert!(filled(&format!("{{{{ {} }}}}", nested(30))).unwrap_err().contains("expand to more than"));
    }

    #[test]
    fn loops_and_calls_do_not_run_without_limit() {
        let call =
            |at| format!(r#"{{{{define "{at}"}}}}{0}{0}{{{{end}}}}"#, format!(r#"{{{{template "{}"}}}}"#, at + 1));
        let calls =
            (0..60).map(call).collect::<Vec<_>>().concat() + r#"{{define "60"}}{{1 | and ""}}{{end}}{{template "0"}}"#;
        for text in [
            &calls,
            r#"{{$x := "a"}}{{range 64}}{{$x = print $x $x}}{{end}}"#,
            r#"{{$x := "a"}}{{range 64}}{{$x = printf "%[1]s%[1]s" $x}}{{end}}"#,
            "{{range 99999999999}}{{end}}",
            r#"{{define "a"}}{{template "a"}}{{end}}{{template "a"}}"#,
        ] {
            assert!(filled(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_templates_of_a_task_share_one_limit() {
        let (facts, secret): (_, Lookup) = (facts(), Arc::new(|_, _| Ok("s".repeat(510_000))));
        let filled = (0..20).take_while(|_| fill(r#"{{ secret "a" }}"#, &facts, Some(&secret)).is_ok());
        assert_eq!(filled.count(), 16);
    }

    #[test]
    fn what_is_no_template_is_refused_by_name() {
        for (text, why) in [
            ("{{ .Task.Slot", "unclosed"),
            ("{{ .Task.Nose }}", "\".Nose\" is not a known field"),
            ("{{ upper .Task.Slot }}", "upper"),
            (r#"{{ secret "none" }}"#, "there is no secret none"),
            ("{{ secret }}", "\"secret\" has invalid arguments"),
            ("a{{ end }}b", "unexpected end"),
            ("a{{ else }}b", "else"),
            (&format!("{{{{ {} }}}}", "(".repeat(9999)), "depth"),
        ] {
            let refused = filled(text).unwrap_err();
            assert!(refused.contains(why), "{text}: {refused}");
        }
    }
}
