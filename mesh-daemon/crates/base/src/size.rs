//! Sizes in the docker CLI's syntax.

/// Reads `64m`, `64MiB` or `1.5g` as bytes, in binary units.
#[must_use]
pub fn parse(text: &str) -> Option<i64> {
    let lower = text.trim().to_lowercase();
    let lower = lower.strip_suffix("ib").or_else(|| lower.strip_suffix('b')).unwrap_or(&lower);
    let unit = |(letter, shift): (char, u32)| Some((lower.strip_suffix(letter)?, shift));
    let (number, shift) = [('k', 10), ('m', 20), ('g', 30), ('t', 40)].into_iter().find_map(unit).unwrap_or((lower, 0));
    let bytes = number.trim().parse::<f64>().ok()? * (1u64 << shift) as f64;
    (0.0..9e18).contains(&bytes).then_some(bytes as i64)
}
