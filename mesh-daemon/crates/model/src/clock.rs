//! The injectable wall clock.

use std::sync::Arc;
use std::time::SystemTime;

use jiff::Timestamp;

/// A node's wall clock. It may jump; tokio's clock is the monotonic one.
#[derive(Clone)]
pub struct Clock(Arc<dyn Fn() -> Timestamp + Send + Sync>);

impl Clock {
    /// Wraps a time source. An out-of-range time becomes the Unix epoch.
    pub fn new<T: TryInto<Timestamp>>(now: impl Fn() -> T + Send + Sync + 'static) -> Self {
        Self(Arc::new(move || now().try_into().unwrap_or(Timestamp::UNIX_EPOCH)))
    }

    /// The current time.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        (self.0)()
    }

    /// The current time as a `SystemTime`, for certificates.
    #[must_use]
    pub fn system_time(&self) -> SystemTime {
        SystemTime::try_from(self.now()).unwrap_or(SystemTime::UNIX_EPOCH)
    }
}

impl std::fmt::Debug for Clock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Clock")
    }
}
