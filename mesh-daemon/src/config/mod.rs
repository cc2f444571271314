//! What flags a configuration file sets: those that were neither typed nor in the environment.
//!
//! A key is the name of a flag without its dashes, and its value is what the flag takes: the command line is the one list
//! of both. Nothing here knows what a flag means.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use toml::de::{DeTable, DeValue};

mod template;

pub use self::template::template;

/// The flag that names the file.
const FILE: &str = "config-file";
/// Flags that ask for something else than what the command is for.
const ACTION_FLAGS: [&str; 6] = [FILE, "validate", "print-socket", "clean", "help", "version"];

/// Why a configuration file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// It cannot be read.
    #[error("read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// Why not.
        source: io::Error,
    },
    /// It is no text.
    #[error("{} is not UTF-8 text: save it as UTF-8", path.display())]
    Encoding {
        /// The file.
        path: PathBuf,
    },
    /// A line says what no flag takes.
    #[error("{}, line {line}: {problem}", path.display())]
    Line {
        /// The file.
        path: PathBuf,
        /// From 1.
        line: usize,
        /// What, with the key.
        problem: String,
    },
}

/// What was typed, and after it what the file adds for the command `below` of `program`. The file is the one that
/// `--config-file` names; its default may be missing.
///
/// # Errors
/// The file cannot be read, or a line of it says what no flag takes.
pub fn complete(program: Command, below: &str, typed: Vec<OsString>) -> Result<Vec<OsString>, ConfigError> {
    let mut program = program.ignore_errors(true);
    // Help is asked for, or all is wrong: whoever parses next says so.
    let Ok(matches) = program.try_get_matches_from_mut(&typed) else { return Ok(typed) };
    let Some((name, given)) = matches.subcommand() else { return Ok(typed) };
    let (Some(command), Some(path)) = (program.find_subcommand(name), path(given)) else { return Ok(typed) };
    if name != below {
        return Ok(typed);
    }
    let text = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && !is_given(given, "config_file") => return Ok(typed),
        other => other.map_err(|source| ConfigError::Read { path: path.clone(), source })?,
    };
    let text = String::from_utf8(text).map_err(|_| ConfigError::Encoding { path: path.clone() })?;
    // Only what a key is for counts here.
    let command = command.clone().ignore_errors(false).mut_args(|argument| argument.env(None::<&str>));
    let mut all = typed;
    for (argument, words) in parse(path, &text, &command)? {
        if !is_given(given, argument.get_id().as_str()) {
            all.extend(words);
        }
    }
    Ok(all)
}

fn path(given: &ArgMatches) -> Option<&PathBuf> {
    given.try_get_one::<PathBuf>("config_file").ok().flatten()
}

fn is_given(given: &ArgMatches, id: &str) -> bool {
    matches!(given.value_source(id), Some(ValueSource::CommandLine | ValueSource::EnvVariable))
}

/// The flags that a file sets, each with the words that would be typed for it.
fn parse<'a>(path: &Path, text: &str, command: &'a Command) -> Result<Vec<(&'a Arg, Vec<OsString>)>, ConfigError> {
    // Editors of another system put it there.
    let text = text.trim_start_matches('\u{feff}');
    let wrong = |at: usize, problem: String| {
        let line = text.bytes().take(at).filter(|byte| *byte == b'\n').count() + 1;
        ConfigError::Line { path: path.to_owned(), line, problem }
    };
    let document = DeTable::parse(text)
        .map_err(|error| wrong(error.span().map_or(0, |span| span.start), error.message().replace('\n', ", ")))?;
    let mut found: Vec<(&Arg, _)> = Vec::new();
    for (key, value) in document.get_ref() {
        let at = key.span().start;
        let name = key.get_ref().replace('_', "-");
        let argument = flags(command).find(|argument| argument.get_long() == Some(&name));
        let argument = argument.ok_or_else(|| wrong(at, unknown(command, key.get_ref(), &name)))?;
        let is_list = matches!(argument.get_action(), ArgAction::Append);
        if !is_list && found.iter().any(|(other, _)| other.get_id() == argument.get_id()) {
            return Err(wrong(at, format!("{name}: is also set under another name: remove one")));
        }
        let words =
            to_args(argument, &name, value.get_ref()).map_err(|problem| wrong(at, format!("{name}: {problem}")))?;
        check(command, &words).map_err(|problem| wrong(at, format!("{name}: {problem}")))?;
        found.push((argument, words));
    }
    Ok(found)
}

/// What a file may set.
fn flags(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|argument| argument.get_long().is_some_and(|name| !ACTION_FLAGS.contains(&name)))
}

fn unknown(command: &Command, key: &str, name: &str) -> String {
    let alike = try_args(command, &[format!("--{name}=").into()]).and_then(|error| {
        match error.get(ContextKind::SuggestedArg) {
            Some(ContextValue::String(alike)) => Some(alike.trim_start_matches('-').to_owned()),
            _ => None,
        }
    });
    match alike {
        Some(alike) => format!("there is no {key}; is it {alike}?"),
        None => {
            let names: Vec<_> = flags(command).filter_map(Arg::get_long).collect();
            format!("there is no {key}; there are {}", names.join(", "))
        }
    }
}

/// What would be typed for a flag that has this value.
fn to_args(argument: &Arg, name: &str, value: &DeValue<'_>) -> Result<Vec<OsString>, String> {
    let is_switch = matches!(argument.get_action(), ArgAction::SetTrue);
    match value {
        DeValue::Array(values) if matches!(argument.get_action(), ArgAction::Append) => {
            values.iter().map(|value| Ok(format!("--{name}={}", plain(value.get_ref())?).into())).collect()
        }
        DeValue::Array(_) => Err("takes one value, not a list".to_owned()),
        _ if is_switch => match plain(value)?.as_str() {
            "true" => Ok(vec![format!("--{name}").into()]),
            "false" => Ok(Vec::new()),
            other => Err(format!("is true or false, not {other}")),
        },
        _ => Ok(vec![format!("--{name}={}", plain(value)?).into()]),
    }
}

fn plain(value: &DeValue<'_>) -> Result<String, String> {
    match value {
        DeValue::String(text) => Ok(text.to_string()),
        DeValue::Integer(number) if number.radix() == 10 => Ok(number.as_str().to_owned()),
        DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
            .map(|number| number.to_string())
            .map_err(|_| format!("{} is too large", number.as_str())),
        DeValue::Float(number) => Ok(number.as_str().to_owned()),
        DeValue::Boolean(is) => Ok(is.to_string()),
        DeValue::Datetime(_) | DeValue::Array(_) | DeValue::Table(_) => {
            Err(format!("takes text or a number, not a {}", value.type_str()))
        }
    }
}

/// Does the flag take these words? What it wants beside itself others may say.
fn check(command: &Command, words: &[OsString]) -> Result<(), String> {
    match try_args(command, words) {
        Some(error) if error.kind() != ErrorKind::MissingRequiredArgument => {
            let text = error.to_string();
            let lines = text.lines().take_while(|line| !line.is_empty()).map(str::trim);
            Err(lines.collect::<Vec<_>>().join(" ").trim_start_matches("error: ").to_owned())
        }
        _ => Ok(()),
    }
}

fn try_args(command: &Command, words: &[OsString]) -> Option<clap::Error> {
    let words = std::iter::once(command.get_name().into()).chain(words.iter().cloned());
    command.clone().try_get_matches_from(words).err()
}

#[cfg(test)]
mod tests;
