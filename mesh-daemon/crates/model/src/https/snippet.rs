//! Checks what a site's snippet may say. Only Caddy knows whether the arguments of a directive are right.
//!
//! A snippet may change requests and answers of its own site. It may name no upstream, file or import, and cannot leave its block.

use super::SNIPPET_LABEL;

const MAX_BYTES: usize = 16 << 10;
/// The blocks within each other.
const MAX_DEPTH: usize = 8;

/// The directives whose blocks have further directives.
const GROUPS: [&str; 3] = ["handle", "handle_path", "route"];
/// The other directives that a snippet may have.
const DIRECTIVES: [&str; 12] = [
    "abort",
    "basic_auth",
    "encode",
    "error",
    "header",
    "method",
    "redir",
    "request_body",
    "request_header",
    "respond",
    "rewrite",
    "uri",
];
/// The matchers that look at files. An expression can call any matcher.
const FILE_MATCHERS: [&str; 2] = ["file", "expression"];
/// The placeholders that read a file, or the proxy's environment.
const PLACEHOLDERS: [&str; 4] = ["{file.", "{env.", "{system.", "{$"];

/// What the lines of a block are.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Block {
    Directives,
    Matchers,
    Arguments,
}

struct Token {
    text: String,
    is_quoted: bool,
}

impl Token {
    fn is(&self, sign: &str) -> bool {
        !self.is_quoted && self.text == sign
    }
}

/// The snippet as Caddy gets it, whatever editor has saved it.
#[must_use]
pub fn normalised(text: &str) -> String {
    text.trim_start_matches('\u{feff}').replace("\r\n", "\n").trim().to_owned()
}

/// Checks a snippet.
///
/// # Errors
///
/// A sentence for the user.
pub fn check(text: &str) -> Result<(), String> {
    check_text(&normalised(text)).map_err(|why| format!("label {SNIPPET_LABEL} {why}"))
}

fn check_text(text: &str) -> Result<(), String> {
    if text.len() > MAX_BYTES {
        return Err(format!("can have at most {MAX_BYTES} bytes"));
    }
    if let Some(sign) =
        text.chars().find(|sign| (sign.is_control() || sign.is_whitespace()) && !" \t\n".contains(*sign))
    {
        return Err(format!("has the invisible character {sign:?}: use plain spaces"));
    }
    if let Some(start) = PLACEHOLDERS.iter().find(|start| text.contains(**start)) {
        return Err(format!("cannot read files or variables, as `{start}` would"));
    }
    let mut open = vec![Block::Directives];
    for (number, line) in (1..).zip(text.lines()) {
        tokens(line)
            .and_then(|tokens| check_line(&tokens, &mut open))
            .map_err(|why| format!("in line {number}: {why}"))?;
    }
    if open.len() > 1 { Err("lacks a closing brace".to_owned()) } else { Ok(()) }
}

/// `open` has the blocks around the line, and gets those around the next.
fn check_line(tokens: &[Token], open: &mut Vec<Block>) -> Result<(), String> {
    if let [only] = tokens
        && only.is("}")
    {
        open.pop();
        return if open.is_empty() { Err("this brace closes no block".to_owned()) } else { Ok(()) };
    }
    let opens = tokens.last().is_some_and(|last| last.is("{"));
    let words = &tokens[..tokens.len() - usize::from(opens)];
    // Caddy takes a quoted brace for a block in some places, and not in others.
    if words.iter().any(|word| ["{", "}"].contains(&word.text.as_str())) {
        return Err("an opening brace ends its line, and a closing one has its own".to_owned());
    }
    let Some((first, rest)) = words.split_first() else {
        return if opens { Err("a block needs a directive before it".to_owned()) } else { Ok(()) };
    };
    let inner = match (open.last().copied().unwrap_or(Block::Directives), first.text.as_str()) {
        (_, "import") => return Err("a snippet can import nothing".to_owned()),
        (Block::Arguments, _) => Block::Arguments,
        (Block::Matchers, _) => check_matcher(words)?,
        (Block::Directives, name) if name.starts_with('@') => check_matcher(rest)?,
        (Block::Directives, name) if GROUPS.contains(&name) => Block::Directives,
        (Block::Directives, name) if DIRECTIVES.contains(&name) => Block::Arguments,
        (Block::Directives, name) => {
            let allowed = [&DIRECTIVES[..], &GROUPS].concat().join(", ");
            return Err(format!("the directive {name:?} is not among those that a snippet may have: {allowed}"));
        }
    };
    open.extend(opens.then_some(inner));
    if open.len() > MAX_DEPTH { Err(format!("blocks can nest at most {MAX_DEPTH} deep")) } else { Ok(()) }
}

fn check_matcher(words: &[Token]) -> Result<Block, String> {
    match words.iter().find(|word| word.text != "not") {
        // A quoted matcher is an expression.
        Some(name) if name.is_quoted || FILE_MATCHERS.contains(&name.text.as_str()) => {
            Err("a snippet can match neither by a file nor by an expression".to_owned())
        }
        Some(_) | None => Ok(Block::Matchers),
    }
}

/// Splits a line as Caddy does. It refuses each form by which a token would go on in the next line.
fn tokens(line: &str) -> Result<Vec<Token>, String> {
    let (mut rest, mut tokens) = (line.trim_start(), Vec::new());
    while let Some(first) = rest.chars().next().filter(|first| *first != '#') {
        let is_quoted = ['"', '`'].contains(&first);
        let (text, after) = if is_quoted {
            let end = closing_quote(&rest[1..], first).ok_or("a quotation must end in its line")? + 1;
            (&rest[1..end], &rest[end + 1..])
        } else {
            rest.split_at(rest.find(char::is_whitespace).unwrap_or(rest.len()))
        };
        if !is_quoted && (text.starts_with('\\') || text.ends_with('\\') || text.starts_with("<<")) {
            return Err("a line cannot be continued, and there are no heredocs: put the text in quotes".to_owned());
        }
        tokens.push(Token { text: text.to_owned(), is_quoted });
        rest = after.trim_start();
    }
    // Even in a comment, a backslash would hide the end of the line.
    if rest.contains('\\') { Err("a comment cannot have a backslash".to_owned()) } else { Ok(tokens) }
}

fn closing_quote(text: &str, quote: char) -> Option<usize> {
    let mut is_escaped = false;
    text.find(|sign| {
        let closes = sign == quote && !is_escaped;
        is_escaped = quote == '"' && sign == '\\' && !is_escaped;
        closes
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snippet_may_change_requests_and_answers() {
        for snippet in [
            "",
            "\u{feff}encode zstd gzip\r\nheader X-Frame-Options DENY # as } reverse_proxy\r\n",
            "basic_auth /admin/* {\n\tbob $2a$14$Zkx19XLiW6VYouLHR5NmfO\n}\n",
            "@old {\n not {\n  path /new/*\n }\n path_regexp ^/a\\.php$\n}\nredir @old https://{host}/new permanent",
            "handle /robots.txt {\n respond \"a \\\" } file\" 200\n}\nrespond /b `{\"a\": 1}`",
        ] {
            assert_eq!(check(snippet), Ok(()), "{snippet}");
        }
    }

    #[test]
    fn a_snippet_names_no_upstream_file_or_import_and_stays_in_its_block() {
        for (snippet, cause) in [
            ("reverse_proxy db:5432", "\"reverse_proxy\" is not among"),
            ("encode gzip\nroute {\n  \"file_server\"\n}", "line 3: the directive \"file_server\""),
            ("header {\n import /etc/passwd\n}", "import nothing"),
            ("respond {file./etc/passwd}", "`{file.`"),
            ("respond {fi\rle./etc/passwd}", "invisible"),
            ("encode\u{a0}gzip", "invisible"),
            ("respond {$HOME}", "`{$`"),
            ("@a not file", "neither by a file"),
            ("@a `file('x')`", "neither by a file"),
            ("@a {\n not {\n  expression true\n }\n}", "neither by a file"),
            ("}\nother.test {", "closes no block"),
            ("header { A b }", "ends its line"),
            ("header \"{\"\nreverse_proxy a", "ends its line"),
            ("header {\n A b", "lacks a closing brace"),
            ("header A \\\n{\n}", "cannot be continued"),
            ("header { # \\\n}", "backslash"),
            ("respond <<A\nb\nA", "heredocs"),
            ("respond \"a\nb\"", "end in its line"),
            (&"route {\n".repeat(9), "nest"),
            (&"#".repeat(MAX_BYTES + 1), "at most"),
        ] {
            let why = check(snippet).unwrap_err();
            assert!(why.contains(cause), "{snippet}: {why}");
        }
    }
}
