//! Times in queries and filters.

use jiff::{SignedDuration, Timestamp};

use super::error::Error;

/// Parses a time: Unix seconds with a fraction, RFC 3339, or a duration before `now`.
pub(crate) fn instant(text: &str, now: Timestamp) -> Result<Timestamp, Error> {
    let invalid = || Error::bad(format!("invalid timestamp \"{text}\": expected Unix seconds, RFC 3339 or a duration"));
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    if let Ok(seconds) = seconds.parse::<i64>()
        && fraction.bytes().all(|byte| byte.is_ascii_digit())
    {
        let digits: String = fraction.chars().chain(std::iter::repeat('0')).take(9).collect();
        let nanos = digits.parse().map_err(|_| invalid())?;
        return Timestamp::new(seconds, nanos).map_err(|_| invalid());
    }
    if let Ok(time) = text.parse() {
        return Ok(time);
    }
    if let Ok(time) = text.parse::<jiff::civil::DateTime>() {
        return jiff::tz::Offset::UTC.to_timestamp(time).map_err(|_| invalid());
    }
    let ago: SignedDuration = text.parse().map_err(|_| invalid())?;
    now.checked_sub(ago).map_err(|_| invalid())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instants_are_read_in_the_three_ways_that_clients_write_them() {
        let now: Timestamp = "2026-11-24T04:00:00Z".parse().unwrap();
        for (text, expected) in [
            ("1795493066", "2026-11-24T04:04:26Z"),
            ("1795493066.5", "2026-11-24T04:04:26.5Z"),
            ("2026-11-24T03:00:00Z", "2026-11-24T03:00:00Z"),
            ("2026-11-24T05:00:00+02:00", "2026-11-24T03:00:00Z"),
            ("1h30m", "2026-11-24T02:30:00Z"),
        ] {
            assert_eq!(instant(text, now).unwrap().to_string(), expected);
        }
        for text in ["x", "-", "1.x"] {
            assert!(instant(text, now).is_err(), "{text}");
        }
    }

    #[test]
    fn a_point_is_followed_by_the_digits_of_a_time_or_a_duration() {
        assert_eq!(instant("1.5h", Timestamp::UNIX_EPOCH).unwrap().as_second(), -5400);
        assert!(instant("1.-5", Timestamp::UNIX_EPOCH).is_err());
    }
}
