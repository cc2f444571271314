//! Jobs that run at set times: their labels, and what the managers store of their runs.
//!
//! A run begins with one write, which raises the job's iteration and moves [`ScheduleStatus::since`] past the due time. Tasks follow from
//! the iteration, so a new leader neither repeats nor misses a run.

use std::time::Duration;

use croner::Cron;
use croner::errors::CronError;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::meta::{Labels, Version};
use super::service::{JobStatus, Service, ServiceMode, ServiceSpec};

/// Service label: five cron fields. It is also the start of the other labels.
pub const SCHEDULE_LABEL: &str = "mesh.schedule";
/// Service label: the time zone of those fields.
pub const ZONE_LABEL: &str = "mesh.schedule.zone";
/// Service label: the longest time that a run may take.
pub const TIMEOUT_LABEL: &str = "mesh.schedule.timeout-seconds";
/// The restarts of a slot in one run, unless the restart policy has a limit.
pub const MAX_RESTARTS: u64 = 3;
/// By how much the clocks of managers may differ. A clock that goes back further was wrong.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(5);

const MAX_PATTERN_BYTES: usize = 512;
/// A month.
const MAX_TIMEOUT_SECONDS: u64 = 31 * 86_400;

/// When a job runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    cron: Cron,
    zone: TimeZone,
    /// After this a run is stopped, and has failed.
    pub timeout: Option<Duration>,
}

/// The runs of a scheduled job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScheduleStatus {
    /// No run is due up to this time. Only a new pattern or a corrected clock moves it back.
    pub since: Timestamp,
    /// The start of the run that is under way. Without one, the job has no unfinished task.
    pub running_since: Option<Timestamp>,
    /// When a run was last skipped, because of that one or of a pause.
    pub skipped_at: Option<Timestamp>,
    /// How the last run has ended, and when.
    pub last_end: Option<(RunResult, Timestamp)>,
    /// When the last run has ended that succeeded.
    pub last_success: Option<Timestamp>,
}

/// How a run has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunResult {
    /// All its tasks have completed.
    Succeeded,
    /// A task has used up its attempts, or has not got a node before the next run.
    Failed,
    /// It was stopped by its timeout.
    TimedOut,
}

impl Schedule {
    /// Reads the labels of a service.
    ///
    /// # Errors
    /// A sentence that names the label.
    pub fn parse(labels: &Labels) -> Result<Option<Self>, String> {
        let mut own = labels.keys().filter(|name| name.starts_with(SCHEDULE_LABEL));
        if let Some(other) =
            own.clone().find(|name| ![SCHEDULE_LABEL, ZONE_LABEL, TIMEOUT_LABEL].contains(&name.as_str()))
        {
            return Err(format!("label {other} is none of {SCHEDULE_LABEL}, {ZONE_LABEL} and {TIMEOUT_LABEL}"));
        }
        let Some(pattern) = labels.get(SCHEDULE_LABEL) else {
            return own.next().map_or(Ok(None), |name| Err(format!("label {name} needs the label {SCHEDULE_LABEL}")));
        };
        let zone = labels.get(ZONE_LABEL).map_or(Ok(TimeZone::UTC), |name| {
            // Not the host's data, in which managers may differ.
            let zone = TimeZoneDatabase::bundled().get(name.trim());
            zone.map_err(|_| format!("label {ZONE_LABEL} must name a time zone like Europe/Berlin, not {name:?}"))
        })?;
        let timeout = labels.get(TIMEOUT_LABEL).map(|text| {
            let seconds = text.trim().parse().ok().filter(|seconds| (1..=MAX_TIMEOUT_SECONDS).contains(seconds));
            seconds
                .map(Duration::from_secs)
                .ok_or(format!("label {TIMEOUT_LABEL} must be from 1 to {MAX_TIMEOUT_SECONDS}"))
        });
        let cron = cron(pattern).map_err(|why| format!("label {SCHEDULE_LABEL} is invalid: {why}"))?;
        Ok(Some(Self { cron, zone, timeout: timeout.transpose()? }))
    }

    /// The first time after this one at which a run is due.
    #[must_use]
    pub fn after(&self, time: Timestamp) -> Option<Timestamp> {
        let whole = Timestamp::from_second(time.as_second()).ok()?.to_zoned_datetime(self.zone.clone());
        Some(self.cron.find_next_occurrence(&whole, false).ok()?.timestamp())
    }
}

fn cron(pattern: &str) -> Result<Cron, String> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(format!("it is longer than {MAX_PATTERN_BYTES} bytes"));
    }
    // A list of `KEY=VALUE` in a Compose file keeps the quotes of a value.
    let pattern = pattern.trim().trim_matches(['"', '\'']);
    let fields = pattern.split_whitespace().count();
    let names = ["@yearly", "@annually", "@monthly", "@weekly", "@daily", "@midnight", "@hourly"];
    if pattern.starts_with('@') && !names.contains(&pattern.to_lowercase().as_str()) {
        return Err(format!("{pattern:?} is none of {}: write an interval as \"*/15 * * * *\"", names.join(", ")));
    }
    if !pattern.starts_with('@') && fields != 5 {
        return Err(format!("{pattern:?} has {fields} fields, and needs five: minute, hour, day, month and weekday"));
    }
    // As in Vixie cron, day and weekday must both match if one begins with a star, and otherwise either.
    let needs_both = pattern.split_whitespace().skip(2).step_by(2).any(|field| field.starts_with('*'));
    // As there, a list or range of hours is a fixed time too, which a change of the zone's clocks neither skips nor repeats.
    let parser = CronParser::builder()
        .sloppy_ranges(true)
        .dom_and_dow(needs_both)
        .fixed_time_rule(FixedTimeRule::NoWildcard)
        .build();
    let cron = parser.parse(pattern).map_err(|error| culprit(&parser, pattern, &error))?;
    match cron.find_next_occurrence(&Timestamp::UNIX_EPOCH.to_zoned_datetime(TimeZone::UTC), true) {
        Ok(_) => Ok(cron),
        Err(_) => Err(format!("{pattern:?} matches no date")),
    }
}

/// The parser's errors name no field, so each is tried alone.
fn culprit(parser: &CronParser, pattern: &str, error: &CronError) -> String {
    let fields =
        [("minute", "0 to 59"), ("hour", "0 to 23"), ("day", "1 to 31"), ("month", "1 to 12"), ("weekday", "0 to 7")];
    let wrong =
        pattern.split_whitespace().zip(fields).enumerate().find(|(at, (text, _))| {
            parser.parse(&format!("{}{text}{}", "* ".repeat(*at), " *".repeat(4 - at))).is_err()
        });
    match wrong {
        Some((_, (text, (field, range)))) => {
            format!("its {field} {text:?} is not a number, range, list or step within {range}")
        }
        None => format!("{pattern:?}: {error}"),
    }
}

impl ScheduleStatus {
    /// Ends the run that is under way.
    pub fn end(&mut self, result: RunResult, now: Timestamp) {
        (self.running_since, self.skipped_at, self.last_end) = (None, None, Some((result, now)));
        self.last_success = (result == RunResult::Succeeded).then_some(now).or(self.last_success);
    }

    /// Goes on from now if a clock that was ahead has used up later times.
    pub fn follow_clock(&mut self, now: Timestamp) {
        let times = std::iter::once(&mut self.since).chain(&mut self.running_since);
        times.filter(|time| time.duration_since(now) > MAX_CLOCK_SKEW).for_each(|time| *time = now);
    }

    /// Forgets what a backup says is due or under way: that may have run since.
    pub fn restore(&mut self, now: Timestamp) {
        (self.since, self.running_since, self.skipped_at) = (self.since.max(now), None, None);
    }
}

impl ServiceSpec {
    /// Whether it is a job without replicas. A schedule then skips its runs.
    #[must_use]
    pub const fn is_paused_job(&self) -> bool {
        matches!(self.mode, ServiceMode::ReplicatedJob { max_concurrent, total_completions } if max_concurrent == 0 || total_completions == 0)
    }
}

impl Service {
    /// Its schedule, if it has one. A label that an older version has stored counts from the next update.
    #[must_use]
    pub fn schedule(&self) -> Option<(Schedule, &ScheduleStatus)> {
        let status = self.schedule_status.as_ref()?;
        Some((Schedule::parse(&self.spec.annotations.labels).ok()??, status))
    }

    /// The iteration of a job's present tasks. Without a schedule, each spec is one.
    #[must_use]
    pub fn iteration(&self) -> Version {
        let scheduled = self.job_status.filter(|_| self.schedule_status.is_some()).map(|it| it.iteration);
        scheduled.or(self.kept_run.map(|run| run.iteration)).unwrap_or(self.spec_version)
    }

    /// Whether it is a job that waits for its next run, by its schedule or by a user.
    #[must_use]
    pub fn is_between_runs(&self) -> bool {
        let is_over = self.kept_run.is_some_and(|run| run.is_over);
        self.schedule_status.as_ref().map_or(is_over, |status| status.running_since.is_none())
    }

    /// Begins a run of a scheduled job, in place of one that is under way.
    pub fn begin_run(&mut self, now: Timestamp) {
        let Some(status) = &mut self.schedule_status else { return };
        (status.running_since, status.skipped_at) = (Some(now), None);
        // Above every spec version so far, and at most the version of this write.
        self.job_status = Some(JobStatus { iteration: Version(self.meta.version.0 + 1), last_execution: Some(now) });
    }

    /// Follows a new spec, which starts no run. `before` is the service as it is stored, if it exists.
    pub fn follow_schedule(&mut self, before: Option<&Self>, now: Timestamp) {
        let read = |service: &Self| Schedule::parse(&service.spec.annotations.labels).ok().flatten();
        let Some(schedule) = read(self).filter(|_| self.spec.mode.is_job()) else {
            self.schedule_status = None;
            return;
        };
        let last_execution = before.and_then(|it| it.job_status?.last_execution);
        self.job_status =
            Some(JobStatus { iteration: before.map(Self::iteration).unwrap_or_default(), last_execution });
        let is_same =
            before.and_then(Self::schedule).is_some_and(|(it, _)| it.cron == schedule.cron && it.zone == schedule.zone);
        let status = self.schedule_status.get_or_insert_default();
        status.since = if is_same { status.since } else { now };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(labels: &[(&str, &str)]) -> Result<Option<Schedule>, String> {
        Schedule::parse(
            &labels.iter().map(|(name, value)| (format!("{SCHEDULE_LABEL}{name}"), (*value).to_owned())).collect(),
        )
    }

    #[test]
    fn a_fixed_time_runs_once_a_day_when_the_clocks_change() {
        for (pattern, zone, from, expected) in [
            ("17 3 * * *", "UTC", "2027-01-04T03:17:00.5Z", ["01-05T03:17", "01-06T03:17"]),
            (" '@daily' ", "asia/tokyo", "2027-01-04T00:00Z", ["01-04T15:00", "01-05T15:00"]),
            ("0/20 * * * mon", "UTC", "2027-01-04T23:30Z", ["01-04T23:40", "01-11T00:00"]),
            ("0 0 */2 * mon", "UTC", "2027-01-04T12:00Z", ["01-11T00:00", "01-25T00:00"]),
            ("0 0 5 * mon", "UTC", "2027-01-04T12:00Z", ["01-05T00:00", "01-11T00:00"]),
            ("30 2 * * *", "Europe/Berlin", "2027-03-27T12:00Z", ["03-28T01:00", "03-29T00:30"]),
            ("30 2 * * *", "Europe/Berlin", "2027-10-30T12:00Z", ["10-31T00:30", "11-01T01:30"]),
            // A leader that has begun the run late, in the repeated hour.
            ("30 2 * * *", "Europe/Berlin", "2027-10-31T01:10Z", ["11-01T01:30", "11-02T01:30"]),
            ("30 2,14 * * *", "Europe/Berlin", "2027-03-27T14:00Z", ["03-28T01:00", "03-28T12:30"]),
            ("30 2,14 * * *", "Europe/Berlin", "2027-10-30T14:00Z", ["10-31T00:30", "10-31T13:30"]),
            ("30 * * * *", "Europe/Berlin", "2027-10-31T00:00Z", ["10-31T00:30", "10-31T01:30"]),
        ] {
            let schedule = parse(&[("", pattern), (".zone", zone)]).unwrap().unwrap();
            let times = std::iter::successors(schedule.after(from.parse().unwrap()), |time| schedule.after(*time));
            assert_eq!(
                Vec::from_iter(times.take(2).map(|it| it.strftime("%m-%dT%H:%M").to_string())),
                expected,
                "{from}"
            );
        }
    }

    #[test]
    fn a_bad_label_is_refused_with_its_cause() {
        for (labels, cause) in [
            (&[("", "0 0 3 * * *")][..], "has 6 fields"),
            (&[("", "")], "has 0 fields"),
            (&[("", "0 24 * * *")], "its hour \"24\""),
            (&[("", "*/0 * * * *")], "its minute \"*/0\""),
            (&[("", "0 0 * * funday")], "its weekday"),
            (&[("", "0 0 31 2 *")], "matches no date"),
            (&[("", "@every 5m")], "write an interval as"),
            (&[("", "@daily"), (".zone", "Mars/Olympus")], "must name a time zone"),
            (&[("", "@daily"), (".timeout-seconds", "1h")], "must be from 1 to"),
            (&[("", "@daily"), (".timezone", "UTC")], "is none of"),
            (&[(".zone", "UTC")], "needs the label"),
        ] {
            let why = parse(labels).unwrap_err();
            assert!(why.contains(cause), "{why}");
        }
    }
}
