//! Formats ages, sizes, states, IDs and image names as the docker CLI does.

use jiff::Timestamp;

use crate::api::types::human_duration;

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

/// Bytes as docker prints them in binary units: four digits at most.
pub(super) fn bytes(count: i64) -> String {
    #[expect(clippy::cast_precision_loss, reason = "four digits are shown")]
    let mut size = count as f64;
    let mut units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"].into_iter();
    let mut unit = units.next().unwrap_or_default();
    while size >= 1024.0
        && let Some(next) = units.next()
    {
        size /= 1024.0;
        unit = next;
    }
    let digits = match size {
        ..10.0 => 3,
        ..100.0 => 2,
        ..1000.0 => 1,
        _ => 0,
    };
    let text = format!("{size:.digits$}");
    let text = if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { &text };
    format!("{text}{unit}")
}

/// Bytes as docker prints sizes of images: in decimal units, three digits.
pub(super) fn decimal(count: u64) -> String {
    #[expect(clippy::cast_precision_loss, reason = "three digits are shown")]
    let mut size = count as f64;
    let mut units = ["B", "kB", "MB", "GB", "TB", "PB"].into_iter();
    let mut unit = units.next().unwrap_or_default();
    while size >= 1000.0
        && let Some(next) = units.next()
    {
        size /= 1000.0;
        unit = next;
    }
    let digits = match size {
        ..10.0 => 2,
        ..100.0 => 1,
        _ => 0,
    };
    let text = format!("{size:.digits$}");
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
