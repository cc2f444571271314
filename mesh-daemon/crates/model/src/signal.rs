//! Signal names and numbers, as Docker accepts them for `kill` and stop signals.

/// The standard signals in the order of their numbers on x86 and Arm (signal(7)), from 1.
const NAMES: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM", "TERM",
    "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO",
    "PWR", "SYS",
];
/// The first real-time signal of glibc. Docker uses it whatever the image's C library.
const RTMIN: u8 = 34;
const RTMAX: u8 = 64;

/// The text names no signal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid signal: {0}")]
pub struct InvalidSignal(String);

/// Parses a number, or a name in any case with or without `SIG`.
///
/// # Errors
///
/// If Linux has no such signal.
pub fn parse(text: &str) -> Result<u8, InvalidSignal> {
    let upper = text.to_ascii_uppercase();
    let number = text.parse().ok().or_else(|| by_name(upper.strip_prefix("SIG").unwrap_or(&upper)));
    number.filter(|number| (1..=RTMAX).contains(number)).ok_or_else(|| InvalidSignal(text.to_owned()))
}

/// Checks the stop signal of a spec, which may be empty.
///
/// # Errors
///
/// As [`parse`].
pub fn check_optional(text: &str) -> Result<(), InvalidSignal> {
    if text.is_empty() { Ok(()) } else { parse(text).map(drop) }
}

fn by_name(name: &str) -> Option<u8> {
    let offset = |prefix| name.strip_prefix(prefix)?.parse::<u8>().ok().filter(|offset| *offset <= RTMAX - RTMIN);
    match name {
        "IOT" => by_name("ABRT"),
        "CLD" => by_name("CHLD"),
        "POLL" => by_name("IO"),
        "RTMIN" => Some(RTMIN),
        "RTMAX" => Some(RTMAX),
        _ => (1..)
            .zip(NAMES)
            .find_map(|(number, known)| (known == name).then_some(number))
            .or_else(|| Some(RTMIN + offset("RTMIN+")?))
            .or_else(|| Some(RTMAX - offset("RTMAX-")?)),
    }
}

#[test]
fn signals_are_parsed_by_every_name_and_number() {
    for signal in nix::sys::signal::Signal::iterator() {
        assert_eq!(parse(signal.as_str()).map(i32::from), Ok(signal as i32));
    }
    let rows = [
        ("term", 15),
        ("9", 9),
        ("64", 64),
        ("SigIot", 6),
        ("CLD", 17),
        ("POLL", 29),
        ("RTMIN", 34),
        ("SIGRTMIN+3", 37),
        ("rtmax-14", 50),
        ("SIGRTMAX", 64),
    ];
    for (text, number) in rows {
        assert_eq!(parse(text), Ok(number), "{text}");
    }
    for text in ["", "0", "-9", "65", "SIG", "SIG9", "--all", "RTMIN+", "RTMIN-1", "RTMIN+255", "RTMAX+1", "RTMAX-31"] {
        assert_eq!(parse(text).unwrap_err().to_string(), format!("invalid signal: {text}"));
    }
}
