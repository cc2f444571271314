//! Replaces the histogram crate that openraft uses for batch sizes and latencies.
//!
//! The original builds tables for sixteen precisions on first use: 26 MiB per manager. openraft uses one of them, for statistics
//! that mesh does not show. This version buckets by bit length, which needs no table and is accurate to a factor of two. It has only
//! what openraft calls; a fork would mean 4,000 lines to maintain.
//!
//! Remove it once the original builds its tables lazily.

use std::fmt;
use std::marker::PhantomData;

/// A value of `u64` has at most so many bits.
const BITS: usize = 64;

/// How many values there were of each size. `T` names spans of time in the original; there is one here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    /// By number of bits.
    counts: [u64; BITS + 1],
    spans: PhantomData<T>,
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self { counts: [0; BITS + 1], spans: PhantomData }
    }
}

impl<T> Histogram<T> {
    /// One that has counted nothing.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Counts a value.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Counts a value so many times.
    pub fn record_n(&mut self, value: u64, times: u64) {
        let bits = (u64::BITS - value.leading_zeros()) as usize;
        if let Some(count) = self.counts.get_mut(bits) {
            *count += times;
        }
    }

    /// How many values were counted.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The least value of the size that the value at this many thousandths has.
    #[must_use]
    pub fn permille(&self, permille: u64) -> u64 {
        let wanted = (self.total() * permille).div_ceil(1000).max(1);
        let mut seen = 0;
        let size = self.counts.iter().position(|count| {
            seen += count;
            seen >= wanted
        });
        size.filter(|bits| *bits > 0).map_or(0, |bits| 1 << (bits - 1))
    }

    /// The percentiles that are usually asked for.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats {
            samples: self.total(),
            p0_1: self.permille(1),
            p1: self.permille(10),
            p5: self.permille(50),
            p10: self.permille(100),
            p50: self.permille(500),
            p90: self.permille(900),
            p99: self.permille(990),
            p99_9: self.permille(999),
        }
    }
}

impl<T> fmt::Display for Histogram<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.percentile_stats().fmt(f)
    }
}

/// Percentiles: so many percent of the values are no larger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub struct PercentileStats {
    /// How many values there were.
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[samples: {}, P50: {}, P90: {}, P99: {}]", self.samples, self.p50, self.p90, self.p99)
    }
}

/// Histograms under each other, as text.
#[derive(Clone, Debug, Default)]
pub struct AsciiChart(Vec<(String, Histogram)>);

impl AsciiChart {
    /// One without any.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// One more.
    #[must_use]
    pub fn add(mut self, name: impl Into<String>, histogram: Histogram) -> Self {
        self.0.push((name.into(), histogram));
        self
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(name, histogram)| writeln!(f, "{name}: {histogram}"))
    }
}

#[cfg(test)]
mod tests {
    use super::Histogram;

    #[test]
    fn a_percentile_is_right_to_a_factor_of_two() {
        let mut histogram = Histogram::<()>::new();
        assert_eq!(histogram.permille(500), 0);
        (0..1000).for_each(|value| histogram.record(value));
        assert_eq!(histogram.total(), 1000);
        assert_eq!(histogram.permille(500), 256);
        assert_eq!(histogram.permille(990), 512);
        histogram.record(u64::MAX);
        assert_eq!(histogram.permille(1000), 1 << 63);
    }
}
