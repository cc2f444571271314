//! Formats ages, sizes, states, IDs and image names as the docker CLI does.

use jiff::Timestamp;

use crate::types::human_duration;

/// Length of a truncated ID.
const SHORT_ID_LEN: usize = 12;

/// Truncates an ID.
pub(super) fn short(id: &str) -> String {
    id.chars().take(SHORT_ID_LEN).collect()
}

/// Capitalises the first letter.
pub(super) fn capital(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map_or(String::new(), |first| first.to_uppercase().chain(letters).collect())
}

/// Formats the age of a timestamp (`2 hours ago`); empty if `then` does not parse.
pub(super) fn ago(then: &str, now: Timestamp) -> String {
    let Ok(then) = then.parse::<Timestamp>() else { return String::new() };
    format!("{} ago", human_duration(now.duration_since(then).as_secs().max(0)))
}

/// The name of an image without its digest, if it has a tag beside it.
pub(super) fn image(reference: &str) -> &str {
    match reference.split_once('@') {
        Some((name, _)) if name.rsplit('/').next().is_some_and(|last| last.contains(':')) => name,
        _ => reference,
    }
}

/// Formats a memory size as docker does: binary units, four significant digits.
pub(super) fn bytes(count: i64) -> String {
    scaled(count as f64, 1024.0, &["B", "KiB", "MiB", "GiB", "TiB", "PiB"], 4)
}

/// Formats an image size as docker does: decimal units, three significant digits.
pub(super) fn decimal(count: u64) -> String {
    scaled(count as f64, 1000.0, &["B", "kB", "MB", "GB", "TB", "PB"], 3)
}

fn scaled(mut size: f64, base: f64, units: &[&str], significant: usize) -> String {
    let mut units = units.iter().copied();
    let mut unit = units.next().unwrap_or_default();
    while size >= base
        && let Some(next) = units.next()
    {
        size /= base;
        unit = next;
    }
    let integer_digits = match size {
        ..10.0 => 1,
        ..100.0 => 2,
        ..1000.0 => 3,
        _ => 4,
    };
    let decimals = significant.saturating_sub(integer_digits);
    let text = format!("{size:.decimals$}");
    let text = if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { &text };
    format!("{text}{unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_loses_its_digest_only_beside_a_tag() {
        for (reference, expected) in [
            ("nginx:latest@sha256:0", "nginx:latest"),
            ("nginx@sha256:0", "nginx@sha256:0"),
            ("a.b:5000/web@sha256:0", "a.b:5000/web@sha256:0"),
            ("a.b:5000/web:1@sha256:0", "a.b:5000/web:1"),
        ] {
            assert_eq!(image(reference), expected);
        }
    }

    #[test]
    fn sizes_of_images_have_three_digits() {
        for (count, text) in [(1_984_175, "1.98MB"), (77_800_000, "77.8MB"), (512, "512B"), (2_000_000_000, "2GB")] {
            assert_eq!(decimal(count), text);
        }
    }

    #[test]
    fn sizes_have_four_digits_at_most() {
        for (count, text) in [(67_108_864, "64MiB"), (25_276_510_208, "23.54GiB"), (512, "512B"), (1_572_864, "1.5MiB")]
        {
            assert_eq!(bytes(count), text);
        }
    }
}
