use super::*;

fn check(spec: &[&str]) -> Option<Check> {
    let test = spec.iter().map(|word| (*word).to_owned()).collect();
    Check::of(Some(&Healthcheck { test, ..Healthcheck::default() }), None)
}

fn seconds(number: u64) -> Duration {
    Duration::from_secs(number)
}

#[test]
fn the_command_is_that_of_the_spec_else_of_the_image_and_none_switches_it_off() {
    let image = ImageHealthcheck { test: Some(vec!["CMD".into(), "/ok".into()]), ..ImageHealthcheck::default() };
    let of = |spec: &[&str]| {
        let test = spec.iter().map(|word| (*word).to_owned()).collect();
        Check::of(Some(&Healthcheck { test, ..Healthcheck::default() }), Some(&image)).map(|check| check.command)
    };
    assert_eq!(of(&[]).unwrap(), ["/ok"]);
    assert_eq!(of(&["CMD", "a", "b"]).unwrap(), ["a", "b"]);
    assert_eq!(of(&["CMD-SHELL", "a | b"]).unwrap(), ["/bin/sh", "-c", "a | b"]);
    assert_eq!(of(&["NONE"]), None);
    assert_eq!(of(&["CMD"]), None);
    assert_eq!(Check::of(None, None), None);
}

#[test]
fn times_are_the_specs_then_the_images_then_dockers() {
    let spec =
        Healthcheck { test: vec!["CMD".into(), "a".into()], interval: Some(seconds(1)), ..Healthcheck::default() };
    let image = ImageHealthcheck { interval: 9_000_000_000, timeout: 2_000_000_000, ..ImageHealthcheck::default() };
    let check = Check::of(Some(&spec), Some(&image)).unwrap();
    assert_eq!((check.interval, check.timeout, check.retries), (seconds(1), seconds(2), 3));
    assert_eq!((check.start_period, check.start_interval), (seconds(0), seconds(5)));
}

fn probe(code: i32, output: &str) -> Probe {
    let at = jiff::Timestamp::UNIX_EPOCH;
    Probe { begun: at, ended: at, code, output: output.to_owned() }
}

fn tracker(check: &Check) -> HealthTracker<'_> {
    HealthTracker { check, probes: Probes::default(), health: Health::Starting }
}

/// The status after each probe: `s`tarting, `h`ealthy or `u`nhealthy. Probes pass (`+`) or fail (`-`), ten seconds apart.
fn evaluated(check: &Check, answers: &str) -> String {
    let mut tracker = tracker(check);
    let record = |(at, answer): (usize, char)| {
        let since_start = seconds(10) * u32::try_from(at).unwrap();
        tracker.record(probe(i32::from(answer != '+'), ""), since_start);
        match tracker.health {
            Health::Healthy => 'h',
            Health::Unhealthy { .. } => 'u',
            Health::Starting | Health::None => 's',
        }
    };
    answers.chars().enumerate().map(record).collect()
}

#[test]
fn so_many_failures_in_a_row_make_it_unhealthy_and_one_success_makes_it_well() {
    let three = check(&["CMD", "a"]).unwrap();
    let started = Check { start_period: seconds(30), ..three.clone() };
    for (check, answers, healths) in [
        (&three, "+--+", "hhhh"),
        (&three, "---+", "ssuh"),
        (&three, "--+---", "sshhhu"),
        // At 0, 10 and 20 s failures do not count; at 30 s they do.
        (&started, "------", "sssssu"),
        // After a success they count at once.
        (&started, "+---", "hhhu"),
    ] {
        assert_eq!(evaluated(check, answers), healths, "{answers}");
    }
}

#[test]
fn the_last_five_probes_are_kept_and_how_many_failed_in_a_row() {
    let check = check(&["CMD", "a"]).unwrap();
    let mut tracker = tracker(&check);
    for (code, output) in [(0, "a"), (1, "b"), (0, "c"), (0, "d"), (1, "e"), (-1, "f")] {
        tracker.record(probe(code, output), seconds(0));
    }
    let kept: Vec<_> = tracker.probes.last.iter().map(|probe| (probe.code, probe.output.as_str())).collect();
    assert_eq!((tracker.probes.failing, kept), (2, vec![(1, "b"), (0, "c"), (0, "d"), (1, "e"), (-1, "f")]));
}

#[tokio::test]
async fn probes_run_at_the_interval_and_changes_are_published() {
    let interval = Duration::from_millis(20);
    let check = Check { interval, ..check(&["CMD", "a"]).unwrap() };
    let (sender, mut health) = watch::channel(Health::Starting);
    let begun = Instant::now();
    let mut answers = [0, 1, 1, 1].into_iter();
    let probe = move || {
        let code = answers.next().unwrap_or(0);
        async move { Ok(probe(code, "no")) }
    };
    let early = Notify::new();
    let watching = watch(check, Duration::ZERO, sender, watch::Sender::default(), &early, probe);
    let reading = async move {
        health.changed().await.unwrap();
        assert_eq!(health.borrow_and_update().clone(), Health::Healthy);
        assert!(begun.elapsed() >= interval);
        health.changed().await.unwrap();
        let unhealthy = Health::Unhealthy { output: "no".to_owned() };
        assert_eq!(health.borrow_and_update().clone(), unhealthy);
        assert!(begun.elapsed() >= interval * 4);
        drop(health);
    };
    // The watch ends when its receiver is dropped.
    tokio::join!(watching, reading);
}

#[tokio::test(start_paused = true)]
async fn an_overdue_first_probe_runs_at_once_and_one_that_cannot_run_changes_no_status() {
    let (sender, health) = watch::channel(Health::Starting);
    let (log, mut probes) = watch::channel(Probes::default());
    let mut first = Some(probe(0, "well"));
    let probe = move || std::future::ready(first.take().ok_or_else(|| probe(NOT_ENDED, "no space")));
    let early = Notify::new();
    let watching = watch(check(&["CMD", "a"]).unwrap(), seconds(3600), sender, log, &early, probe);
    let reading = async move {
        let begun = Instant::now();
        probes.changed().await.unwrap();
        assert_eq!(begun.elapsed(), Duration::ZERO);
        let all_skipped = |probes: &Probes| probes.last.iter().all(|probe| probe.output == "no space");
        assert_eq!(probes.wait_for(all_skipped).await.unwrap().failing, 0);
        assert_eq!(*health.borrow(), Health::Healthy);
        drop(health);
    };
    tokio::join!(watching, reading);
}

#[tokio::test(start_paused = true)]
async fn an_early_probe_counts_only_if_it_passes() {
    let ((sender, health), early) = (watch::channel(Health::Starting), &Notify::new());
    let mut answers = [1; 5].into_iter();
    let probe = move || std::future::ready(Ok(probe(answers.next().unwrap_or(0), "")));
    let watching = watch(check(&["CMD", "a"]).unwrap(), Duration::ZERO, sender, watch::Sender::default(), early, probe);
    let asking = async move {
        for _ in 0..6 {
            assert_eq!(*health.borrow(), Health::Starting);
            early.notify_one();
            tokio::time::sleep(seconds(1)).await;
        }
        assert_eq!(*health.borrow(), Health::Healthy);
        drop(health);
    };
    tokio::join!(watching, asking);
}
