//! Parser for environment files: one NAME=VALUE per line.

/// Maximum file size.
const MAX_BYTES: u64 = 1 << 20;

/// Reads an environment file. A bare NAME inherits the user's value later, and is omitted if `has` finds it unset.
pub(super) fn read(path: &str, has: impl Fn(&str) -> bool) -> Result<Vec<(String, Option<String>)>, String> {
    let fail = |why: String| format!("env_file {path}: {why}");
    let length = std::fs::metadata(path).map_err(|error| fail(error.to_string()))?.len();
    if length > MAX_BYTES {
        return Err(fail(format!("file is larger than {MAX_BYTES} bytes")));
    }
    let text = std::fs::read_to_string(path).map_err(|error| fail(error.to_string()))?;
    let mut found = Vec::new();
    for (index, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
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
