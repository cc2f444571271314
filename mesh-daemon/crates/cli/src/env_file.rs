//! Parser for environment files: one NAME=VALUE per line.

use super::input;

/// Reads an environment file. A bare NAME inherits the user's value later, and is omitted if `has` finds it unset.
pub(super) fn read(path: &str, has: impl Fn(&str) -> bool) -> Result<Vec<(String, Option<String>)>, String> {
    let fail = |why: String| format!("env_file {path}: {why}");
    let text = input::read_file(path).and_then(|bytes| input::decode(&bytes)).map_err(fail)?;
    let mut found = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = line.split_once('=').map_or((line, None), |(name, value)| (name, Some(value)));
        let number = index + 1;
        if name.is_empty() {
            return Err(fail(format!("line {number}: no variable name on line '{line}'")));
        }
        if name.contains(char::is_whitespace) {
            return Err(fail(format!("line {number}: variable '{name}' contains whitespaces")));
        }
        if value.is_some() || has(name) {
            found.push((name.to_owned(), value.map(str::to_owned)));
        }
    }
    Ok(found)
}
