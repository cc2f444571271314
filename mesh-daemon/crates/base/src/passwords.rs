//! Recognises passwords in the texts of a spec, so that plans and errors, which end up in the logs of pipelines, can hide them.

use std::collections::BTreeSet;

/// What stands in the place of one.
pub const HIDDEN: &str = "(hidden)";

/// A name, an option or a text with one of these in it holds a password.
const SENSITIVE: [&str; 13] =
    ["PASS", "PW", "AUTH", "SECRET", "TOKEN", "KEY", "CREDENTIAL", "DSN", "JWT", "SALT", "HOOK", "BEARER", "COOKIE"];
/// The short options by which mysql, redis-cli, curl, sqlcmd and the LDAP tools take one.
const SHORT_OPTIONS: [&str; 5] = ["-p", "-a", "-u", "-P", "-w"];
/// How the hashes of htpasswd and crypt(3), and PEM files, begin.
const MARKS: [&str; 8] = ["$2a$", "$2b$", "$2y$", "$apr1$", "$6$", "$argon2", "{SHA}", "-----BEGIN"];
/// A shorter value would be found in other texts by chance.
const MIN_LEN: usize = 5;

/// Whether a name says that its value is a password.
#[must_use]
pub fn is_telling(text: &str) -> bool {
    let text = text.to_uppercase();
    SENSITIVE.iter().any(|word| text.contains(word))
}

/// Whether a text may hold a password.
#[must_use]
pub fn may_hold(text: &str) -> bool {
    let words = Vec::from_iter(text.split_whitespace().chain([""]));
    is_telling(&text.replace("/run/secrets", ""))
        || text.contains(':') && text.contains('@')
        || words.windows(2).any(|it| takes_password(it[0], it[1]))
        || MARKS.into_iter().any(|mark| text.contains(mark))
}

/// The passwords in a text: all of it under a telling name, and what follows a telling word or stands in a URL.
#[must_use]
pub fn found_in(name: &str, text: &str) -> Vec<String> {
    let words = Vec::from_iter(text.split([' ', '=', ',', ';', '&', '"', '\'']).filter(|it| !it.is_empty()));
    let announced = words.windows(2).filter(|it| is_telling(it[0]) && !it[0].contains('/')).map(|it| it[1]);
    let in_urls = words.iter().filter_map(|it| Some(it.rsplit_once('@')?.0.rsplit_once(':')?.1));
    announced.chain(in_urls).chain(is_telling(name).then_some(text)).map(str::to_owned).collect()
}

/// The further words of a command that may be passwords: the values of short options, and hashes.
#[must_use]
pub fn suspects_in(command: &str) -> Vec<String> {
    let words = Vec::from_iter(command.split_whitespace().chain([""]));
    let values = words.windows(2).filter(|it| takes_password(it[0], it[1]));
    let values = values.flat_map(|it| if it[0].len() > MIN_LEN { [it[0].get(2..), None] } else { [None, Some(it[1])] });
    let hashes = words.iter().copied().filter(|word| MARKS.into_iter().any(|mark| word.contains(mark)));
    values.flatten().chain(hashes).map(|word| word.trim_matches(['"', '\'', ';']).to_owned()).collect()
}

/// Whether a value is distinct enough to be looked for in other texts.
#[must_use]
pub fn is_distinct(value: &str) -> bool {
    value.len() >= MIN_LEN && !value.starts_with(['/', '-']) && value != "false"
}

/// A message without these passwords.
#[must_use]
pub fn hide(known: &BTreeSet<String>, text: &str) -> String {
    known.iter().rev().fold(text.to_owned(), |text, known| text.replace(known, HIDDEN))
}

/// Whether a word is a short option with a password, in it or in the `next` word.
fn takes_password(word: &str, next: &str) -> bool {
    // As in `mkdir -p /data`, `pg_isready -p 5432` and `curl -fsSu USER:PASSWORD`.
    let is_harmless = word == "-p" && (next.starts_with('/') || next.trim_end_matches(';').parse::<u16>().is_ok());
    let ends_with_user = word.starts_with('-')
        && word.contains('u')
        && (word.contains(':') || next.contains(':') && !next.contains("://"));
    !is_harmless && SHORT_OPTIONS.iter().any(|option| word.starts_with(option))
        || ends_with_user && !word.starts_with("--")
        || word.starts_with("--") && word.contains("user") && format!("{word}{next}").contains(':')
}
