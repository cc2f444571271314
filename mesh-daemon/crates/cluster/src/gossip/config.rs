//! Intervals and timeouts of the failure detector.
//!
//! The defaults suit a LAN, and are stretched for members that are further away.
//!
//! Detection takes the time until some member probes the dead node (1.6 periods on average,
//! 4.6 at the 99th percentile), one period for the probe to fail, and the suspicion timeout. A healthy node may be
//! silent for one period plus the suspicion timeout. So probes are frequent, and the time saved goes to the suspicion
//! timeout.

use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use super::MAX_DIRECT_FANOUT;

/// Payload that fits an MTU of 1,500 after IPv6, UDP and encryption overhead.
pub(super) const MAX_PAYLOAD: usize = 1340;

/// Transmissions of each update: 4 log10(n + 1), for the maximum number of members.
const TRANSMISSIONS: NonZeroU8 = NonZeroU8::new(14).unwrap();
const THREE: NonZeroUsize = NonZeroUsize::new(3).unwrap();

/// The settings of failure detection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// How often one member is probed.
    pub probe_period: Duration,
    /// Timeout of a direct probe, after which indirect probes start.
    pub probe_timeout: Duration,
    /// Time that a suspect has to refute.
    pub suspicion: Duration,
    /// How often updates are gossiped to three members.
    pub gossip_interval: Duration,
    /// How often the state is compared with one member's.
    pub sync_interval: Duration,
    /// How often this node announces itself to known nodes that are not members.
    pub announce_interval: Duration,
    /// How long a dead node is remembered.
    pub forget_after: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            probe_period: Duration::from_millis(60),
            probe_timeout: Duration::from_millis(25),
            suspicion: Duration::from_millis(500),
            gossip_interval: Duration::from_millis(100),
            sync_interval: Duration::from_secs(2),
            announce_interval: Duration::from_secs(1),
            forget_after: Duration::from_hours(24),
        }
    }
}

/// An invalid [`Timing`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TimingError {
    /// A duration is zero, or longer than a week.
    #[error("membership: {knob} is {value:?}: it must be more than 0 and at most 7 days")]
    OutOfRange {
        /// The name of the setting.
        knob: &'static str,
        /// The rejected value.
        value: Duration,
    },
    /// Indirect probes would start after the probe period has ended.
    #[error("membership: probe_timeout ({timeout:?}) is not shorter than probe_period ({period:?})")]
    TimeoutNotBelowPeriod {
        /// The timeout.
        timeout: Duration,
        /// The period.
        period: Duration,
    },
}

const WEEK: Duration = Duration::from_hours(7 * 24);

impl Timing {
    /// Validates the settings.
    ///
    /// # Errors
    ///
    /// The first invalid setting.
    pub fn check(&self) -> Result<(), TimingError> {
        let knobs = [
            ("probe_period", self.probe_period),
            ("probe_timeout", self.probe_timeout),
            ("suspicion", self.suspicion),
            ("gossip_interval", self.gossip_interval),
            ("sync_interval", self.sync_interval),
            ("announce_interval", self.announce_interval),
            ("forget_after", self.forget_after),
        ];
        let wrong = knobs.into_iter().find(|(_, value)| value.is_zero() || *value > WEEK);
        if let Some((knob, value)) = wrong {
            return Err(TimingError::OutOfRange { knob, value });
        }
        if self.probe_timeout >= self.probe_period {
            return Err(TimingError::TimeoutNotBelowPeriod { timeout: self.probe_timeout, period: self.probe_period });
        }
        Ok(())
    }

    /// The timeout of a direct probe of a member that is so far away.
    pub(super) fn probe_timeout_at(&self, round_trip: Duration) -> Duration {
        self.probe_timeout.max(round_trip * 3 / 2)
    }

    /// The period in which it is probed. An indirect probe takes two round trips.
    pub(super) fn probe_period_at(&self, round_trip: Duration) -> Duration {
        self.probe_period.max(self.probe_timeout_at(round_trip) + round_trip * 5 / 2)
    }

    /// The suspicion timeout for a cluster size. Beyond the direct fan-out, a suspect learns of the suspicion by
    /// gossip, which takes one more round per doubling.
    pub(super) fn suspicion_among(&self, members: usize) -> Duration {
        let doublings = (members / MAX_DIRECT_FANOUT).checked_ilog2().map_or(0, |whole| whole + 1);
        self.suspicion + self.suspicion * doublings / 4
    }

    /// The announce interval for a cluster size, scaled to keep the cluster-wide rate about constant.
    pub(super) fn announce_among(&self, members: usize) -> Duration {
        const ANNOUNCERS_PER_INTERVAL: usize = 32;
        let share = u32::try_from(members / ANNOUNCERS_PER_INTERVAL).unwrap_or(u32::MAX).max(1);
        self.announce_interval.saturating_mul(share)
    }

    pub(super) fn to_foca(self) -> foca::Config {
        foca::Config {
            probe_period: self.probe_period,
            probe_rtt: self.probe_timeout,
            num_indirect_probes: THREE,
            max_transmissions: TRANSMISSIONS,
            suspect_to_down_after: self.suspicion,
            remove_down_after: Some(self.forget_after),
            max_packet_size: const { NonZeroUsize::new(MAX_PAYLOAD).unwrap() },
            notify_down_members: true,
            // The detector announces by itself: foca stops when it has no members, which is when announcing matters.
            periodic_announce: None,
            periodic_announce_to_down_members: None,
            periodic_gossip: Some(foca::PeriodicParams { frequency: self.gossip_interval, num_members: THREE }),
        }
    }
}
