//! Expands templates such as `{{.Service.Name}}` in host names, environment variables, mounts and payloads.
//!
//! Supports a subset of Go's `text/template`: fields, functions and `if`. Anything else is an error, never a wrong expansion.

use std::cell::Cell;
use std::collections::BTreeMap;

use crate::model::node::NodeDescription;
use crate::model::task::Task;

/// Maximum total size of the values in all templates of a task, including intermediate ones; beyond it the task is
/// rejected. Nested `join`s grow exponentially.
pub(super) const MAX_EXPANDED_BYTES: usize = 16 << 20;

/// The fields available to the templates of one task.
#[derive(Debug, Clone, Default)]
pub(crate) struct TemplateContext {
    fields: BTreeMap<&'static str, String>,
    labels: BTreeMap<String, String>,
    expanded_bytes: Cell<usize>,
}

impl TemplateContext {
    pub(crate) fn new(task: &Task, description: &NodeDescription) -> Self {
        let id = |id: Option<String>| id.unwrap_or_default();
        let slot = if task.slot == 0 { id(task.node_id.map(|node| node.to_string())) } else { task.slot.to_string() };
        let fields = BTreeMap::from([
            (".Service.ID", id(task.service_id.map(|service| service.to_string()))),
            (".Service.Name", task.service_name.clone()),
            (".Node.ID", id(task.node_id.map(|node| node.to_string()))),
            (".Node.Hostname", description.hostname.clone()),
            (".Node.Platform.Architecture", description.platform.architecture.clone()),
            (".Node.Platform.OS", description.platform.os.clone()),
            (".Task.ID", task.id.to_string()),
            (".Task.Name", task.name()),
            (".Task.Slot", slot),
        ]);
        Self { fields, labels: task.service_labels.clone(), expanded_bytes: Cell::new(0) }
    }

    /// Counts bytes against [`MAX_EXPANDED_BYTES`].
    fn charge(&self, bytes: usize) -> Result<(), String> {
        self.expanded_bytes.set(self.expanded_bytes.get().saturating_add(bytes));
        if self.expanded_bytes.get() > MAX_EXPANDED_BYTES {
            return Err(format!("the templates of a task expand to more than {MAX_EXPANDED_BYTES} bytes"));
        }
        Ok(())
    }
}

/// Evaluates `secret "db"`, `config "a"` and `env "B"`, given the function and its argument.
pub(crate) type Lookup<'a> = &'a dyn Fn(&str, &str) -> Result<String, String>;

/// Rejects these functions, which only configs and secrets may use.
pub(crate) const NO_LOOKUP: Lookup<'static> =
    &|function, _| Err(format!("\"{function}\" is only available in configs and secrets"));

/// Expands a template.
pub(crate) fn fill(text: &str, facts: &TemplateContext, lookup: Lookup<'_>) -> Result<String, String> {
    let value = |expression: &str| Expression { tokens: tokens(expression)?, facts, lookup }.evaluate();
    let mut filled = String::with_capacity(text.len());
    // Per enclosing `if`: whether the current branch and all around it are active, and whether any branch was taken.
    let mut around: Vec<(bool, bool)> = Vec::new();
    let mut rest = text;
    while let Some(action) = Action::next(rest)? {
        let holds = around.last().is_none_or(|(holds, _)| *holds);
        if holds {
            filled.push_str(action.before);
        }
        rest = action.after;
        let (word, condition) = action.inside.split_once(char::is_whitespace).unwrap_or((action.inside, ""));
        match word {
            "if" => {
                let holds = holds && value(condition)?.is_true();
                around.push((holds, holds));
            }
            "else" => {
                let (_, has_held) = around.pop().ok_or("unexpected else without if")?;
                let mut holds = !has_held && around.last().is_none_or(|(holds, _)| *holds);
                if let Some(condition) = condition.trim_start().strip_prefix("if ") {
                    holds = holds && value(condition)?.is_true();
                }
                around.push((holds, has_held || holds));
            }
            "end" => drop(around.pop().ok_or("unexpected end without if")?),
            _ if holds && !action.inside.starts_with("/*") => filled.push_str(&value(action.inside)?.text()?),
            _ => {}
        }
    }
    if !around.is_empty() {
        return Err("if without end".to_owned());
    }
    filled.push_str(rest);
    Ok(filled)
}

/// A `{{ }}` action and the text around it.
struct Action<'a> {
    before: &'a str,
    inside: &'a str,
    after: &'a str,
}

impl<'a> Action<'a> {
    fn next(text: &'a str) -> Result<Option<Self>, String> {
        let Some((mut before, behind)) = text.split_once("{{") else { return Ok(None) };
        let end = end(behind).ok_or_else(|| format!("\"{{{{{behind}\" is not terminated"))?;
        let (mut inside, mut after) = (&behind[..end], &behind[end + 2..]);
        // `{{- ` and ` -}}` trim adjacent white space.
        if let Some(trimmed) = inside.strip_prefix('-').filter(|rest| rest.starts_with(char::is_whitespace)) {
            (before, inside) = (before.trim_end(), trimmed);
        }
        if let Some(trimmed) = inside.strip_suffix('-').filter(|rest| rest.ends_with(char::is_whitespace)) {
            (inside, after) = (trimmed, after.trim_start());
        }
        Ok(Some(Self { before, inside: inside.trim(), after }))
    }
}

/// Finds the closing braces of an action, skipping strings and comments.
fn end(text: &str) -> Option<usize> {
    let is_comment = text.trim_start_matches(['-', ' ', '\n']).starts_with("/*");
    let mut at = if is_comment { text.find("*/")? } else { 0 };
    loop {
        let next = at + text[at..].find(['"', '`', '}'])?;
        at = match text[next..].chars().next()? {
            '}' if text[next..].starts_with("}}") => return Some(next),
            '}' => next + 1,
            _ => next + quoted(&text[next..])?,
        };
    }
}

/// Length of a quoted string, including the quotes.
fn quoted(text: &str) -> Option<usize> {
    let quote = text.chars().next()?;
    let mut is_escaped = false;
    for (at, letter) in text.char_indices().skip(1) {
        if letter == quote && !is_escaped {
            return Some(at + 1);
        }
        is_escaped = letter == '\\' && quote == '"' && !is_escaped;
    }
    None
}

#[derive(Debug, Clone, PartialEq)]
enum Token {
    Quoted(String),
    Word(String),
    Open,
    Close,
    Pipe,
}

/// Maximum number of parentheses in an expression, which bounds the parser's recursion.
const MAX_OPEN: usize = 32;

/// The tokens of an expression, in reverse order.
fn tokens(expression: &str) -> Result<Vec<Token>, String> {
    let mut tokens = Vec::new();
    let mut rest = expression.trim_start();
    while let Some(first) = rest.chars().next() {
        let (token, length) = match first {
            '(' => (Token::Open, 1),
            ')' => (Token::Close, 1),
            '|' => (Token::Pipe, 1),
            '"' | '`' => {
                let length = quoted(rest).ok_or_else(|| format!("{rest} is not terminated"))?;
                let text = match first {
                    '"' => serde_json::from_str(&rest[..length]).map_err(|error| format!("{rest}: {error}"))?,
                    _ => rest[1..length - 1].to_owned(),
                };
                (Token::Quoted(text), length)
            }
            _ => {
                let is_end = |letter: char| letter.is_whitespace() || "()|\"`".contains(letter);
                let length = rest.find(is_end).unwrap_or(rest.len());
                (Token::Word(rest[..length].to_owned()), length)
            }
        };
        tokens.push(token);
        rest = rest[length..].trim_start();
    }
    if tokens.iter().filter(|token| **token == Token::Open).count() > MAX_OPEN {
        return Err(format!("an expression may have at most {MAX_OPEN} parentheses"));
    }
    tokens.reverse();
    Ok(tokens)
}

#[derive(Debug, Clone, PartialEq)]
enum Value {
    Text(String),
    Truth(bool),
    /// The service's labels.
    Labels,
}

impl Value {
    /// The truth value: as in Go, an empty string is false.
    fn is_true(&self) -> bool {
        match self {
            Self::Text(text) => !text.is_empty(),
            Self::Truth(truth) => *truth,
            Self::Labels => true,
        }
    }

    fn text(self) -> Result<String, String> {
        match self {
            Self::Text(text) => Ok(text),
            Self::Truth(truth) => Ok(truth.to_string()),
            Self::Labels => Err("labels are a map: select one, e.g. index .Service.Labels \"tier\"".to_owned()),
        }
    }
}

const FUNCTIONS: &[&str] = &["and", "config", "env", "eq", "index", "join", "ne", "not", "or", "secret"];

struct Expression<'a> {
    tokens: Vec<Token>,
    facts: &'a TemplateContext,
    lookup: Lookup<'a>,
}

impl Expression<'_> {
    fn evaluate(mut self) -> Result<Value, String> {
        let value = self.pipeline()?;
        if self.tokens.is_empty() { Ok(value) } else { Err("unexpected right parenthesis".to_owned()) }
    }

    /// Consumes the next token if it matches.
    fn next_if(&mut self, fits: impl Fn(&Token) -> bool) -> Option<Token> {
        self.tokens.pop_if(|token| fits(token))
    }

    /// Evaluates commands joined by `|`; each result becomes the last argument of the next.
    fn pipeline(&mut self) -> Result<Value, String> {
        let mut value = self.command(None)?;
        while self.next_if(|token| *token == Token::Pipe).is_some() {
            value = self.command(Some(value))?;
        }
        Ok(value)
    }

    fn command(&mut self, before: Option<Value>) -> Result<Value, String> {
        let function = self.next_if(|token| matches!(token, Token::Word(word) if FUNCTIONS.contains(&word.as_str())));
        let mut operands = Vec::new();
        while let Some(token) = self.next_if(|token| !matches!(token, Token::Pipe | Token::Close)) {
            operands.push(self.operand(token)?);
        }
        operands.extend(before);
        match (function, operands.as_slice()) {
            (Some(Token::Word(name)), _) => self.charged(self.call(&name, operands)?),
            (_, [value]) => self.charged(value.clone()),
            _ => Err("expected exactly one value".to_owned()),
        }
    }

    fn charged(&self, value: Value) -> Result<Value, String> {
        if let Value::Text(text) = &value {
            self.facts.charge(text.len())?;
        }
        Ok(value)
    }

    fn operand(&mut self, token: Token) -> Result<Value, String> {
        match token {
            Token::Quoted(text) => Ok(Value::Text(text)),
            Token::Word(word) => self.charged(self.field(&word)?),
            Token::Open => {
                let value = self.pipeline()?;
                self.next_if(|token| *token == Token::Close)
                    .map(|_| value)
                    .ok_or_else(|| "unclosed left parenthesis".to_owned())
            }
            Token::Close | Token::Pipe => Err("a value is missing".to_owned()),
        }
    }

    fn field(&self, name: &str) -> Result<Value, String> {
        if name == ".Service.Labels" {
            return Ok(Value::Labels);
        }
        let label = name.strip_prefix(".Service.Labels.").map(|label| self.label(label));
        let found = label.or_else(|| self.facts.fields.get(name).cloned());
        found.map(Value::Text).ok_or_else(|| format!("\"{name}\" is not a known field or function"))
    }

    fn label(&self, name: &str) -> String {
        self.facts.labels.get(name).cloned().unwrap_or_default()
    }

    fn call(&self, function: &str, operands: Vec<Value>) -> Result<Value, String> {
        let truth = |truth| Ok(Value::Truth(truth));
        match (function, operands.as_slice()) {
            ("config" | "env" | "secret", [Value::Text(name)]) => (self.lookup)(function, name).map(Value::Text),
            ("index", [Value::Labels, Value::Text(name)]) => Ok(Value::Text(self.label(name))),
            ("eq", [value, others @ ..]) if !others.is_empty() => truth(others.contains(value)),
            ("ne", [one, other]) => truth(one != other),
            ("not", [value]) => truth(!value.is_true()),
            // As in Go: the first decisive argument, else the last.
            ("and" | "or", [first, ..]) => {
                let decides = |value: &&Value| value.is_true() == (function == "or");
                Ok(operands.iter().find(decides).or(operands.last()).unwrap_or(first).clone())
            }
            ("join", [_, ..]) => {
                let mut texts = operands.into_iter().map(Value::text).collect::<Result<Vec<_>, _>>()?;
                let between = texts.remove(0);
                // Before the allocation.
                self.facts.charge(between.len().saturating_mul(texts.len()))?;
                Ok(Value::Text(texts.join(&between)))
            }
            _ => Err(format!("\"{function}\" has invalid arguments")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(text: &str) -> Result<String, String> {
        let fields = BTreeMap::from([(".Task.Slot", "3".to_owned()), (".Service.Name", "web".to_owned())]);
        let labels = BTreeMap::from([("tier".to_owned(), "front".to_owned())]);
        let facts = TemplateContext { fields, labels, ..TemplateContext::default() };
        let lookup = |function: &str, name: &str| match (function, name) {
            ("secret", "db") => Ok("pa}}ss".to_owned()),
            ("env", "SET") => Ok("x".to_owned()),
            ("env", _) => Ok(String::new()),
            _ => Err(format!("there is no {function} {name}")),
        };
        fill(text, &facts, &lookup)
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
    fn the_templates_of_a_task_share_one_limit() {
        let (facts, secret) = (TemplateContext::default(), |_: &str, _: &str| Ok("s".repeat(1 << 20)));
        let filled = (0..20).take_while(|_| fill(r#"{{ secret "a" }}"#, &facts, &secret).is_ok());
        assert_eq!(filled.count(), 16);
    }

    #[test]
    fn what_is_no_template_of_ours_is_refused_by_name() {
        for (text, why) in [
            ("{{ .Task.Slot", "is not terminated"),
            ("{{ .Task.Nose }}", "\".Task.Nose\" is not a known field"),
            ("{{ range .Service.Labels }}{{ end }}", "\"range\" is not a known field"),
            (r#"{{ secret "none" }}"#, "there is no secret none"),
            ("{{ secret }}", "\"secret\" has invalid arguments"),
            ("{{ if .Task.Slot }}", "if without end"),
            ("{{ end }}", "end without if"),
            ("{{ .Service.Labels }}", "labels are a map"),
            (&format!("{{{{ {} }}}}", "(".repeat(9999)), "parentheses"),
        ] {
            let refused = filled(text).unwrap_err();
            assert!(refused.contains(why), "{text}: {refused}");
        }
    }
}
