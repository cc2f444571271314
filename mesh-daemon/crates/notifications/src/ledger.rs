//! Decides which troubles are news. Pure.
//!
//! The invariant: the receiver hears of a cause alternately that it is broken and that it has healed, and each only once that has
//! lasted. The more often a cause has come back, the longer it must stay away to count as healed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_model::notifications::{Cause, Reported};
use tokio::time::Instant;

/// A trouble has healed when it has been away for so long, times [`RELAPSE_FACTOR`] for each relapse.
const HEALING_TIME: Duration = Duration::from_secs(15);
const RELAPSE_FACTOR: u32 = 5;
/// Further relapses do not prolong the time, which is then about half an hour.
const MAX_RELAPSES: u32 = 3;
/// A trouble that comes back within this time has relapsed.
const RELAPSE_MEMORY: Duration = Duration::from_hours(1);
/// The open troubles, which the store keeps. Further ones are reported when others have healed.
const MAX_OPEN: usize = 4096;

/// Something that is wrong.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trouble {
    /// See [`Reported::name`].
    pub name: String,
    /// See [`Reported::occasion`].
    pub occasion: String,
    /// Its line in a message.
    pub text: String,
    /// How long it must last to be news.
    pub patience: Duration,
}

/// The swarm at one moment.
#[derive(Debug, Default)]
pub struct Observation {
    /// What is wrong.
    pub troubles: BTreeMap<Cause, Trouble>,
    /// The causes that are neither broken nor healed, such as a service whose node has been reported.
    pub undecided: BTreeSet<Cause>,
}

/// The content of one message.
#[derive(Debug, Default)]
pub struct News {
    pub(crate) broken: Vec<(Cause, Trouble)>,
    pub(crate) healed: Vec<Reported>,
}

pub(crate) struct Ledger {
    open: BTreeMap<Cause, Reported>,
    /// Since when a cause has been otherwise than the receiver believes.
    differs_since: BTreeMap<Cause, Instant>,
    /// How often a cause has healed lately, and when last.
    healings: BTreeMap<Cause, (u32, Instant)>,
}

impl Ledger {
    pub(crate) fn new(open: &[Reported]) -> Self {
        let open = open.iter().map(|reported| (reported.cause.clone(), reported.clone())).collect();
        Self { open, differs_since: BTreeMap::new(), healings: BTreeMap::new() }
    }

    pub(crate) fn open(&self) -> Vec<Reported> {
        self.open.values().cloned().collect()
    }

    /// The news, once a part of it is due. That takes along all that is half due, since those are likely of the same event.
    pub(crate) fn observe(&mut self, Observation { troubles, undecided }: &Observation, now: Instant) -> Option<News> {
        self.healings.retain(|cause, (_, at)| self.open.contains_key(cause) || now - *at < RELAPSE_MEMORY);
        let is_unknown = |(cause, trouble): &(&Cause, &Trouble)| {
            self.open.get(*cause).is_none_or(|reported| reported.occasion != trouble.occasion)
        };
        let unknown = troubles.iter().filter(is_unknown).take(MAX_OPEN.saturating_sub(self.open.len()));
        let ended = self.open.keys().filter(|cause| !troubles.contains_key(cause) && !undecided.contains(cause));
        let healing_time = |cause| {
            let relapses = self.healings.get(cause).map_or(0, |(count, _)| *count);
            HEALING_TIME * RELAPSE_FACTOR.pow(relapses.min(MAX_RELAPSES))
        };
        let waits = unknown.map(|(cause, trouble)| (cause, trouble.patience));
        let waits = Vec::from_iter(waits.chain(ended.map(|cause| (cause, healing_time(cause)))));
        let since = |cause| self.differs_since.get(cause).copied().unwrap_or(now);
        self.differs_since = waits.iter().map(|(cause, _)| ((*cause).clone(), since(*cause))).collect();

        let has_lasted = |cause, time| self.differs_since.get(cause).is_some_and(|since| now - *since >= time);
        waits.iter().find(|(cause, time)| has_lasted(*cause, *time))?;
        let mut news = News::default();
        for (cause, _) in waits.iter().filter(|(cause, time)| has_lasted(*cause, *time / 2)) {
            match troubles.get(*cause) {
                Some(trouble) => news.broken.push(((*cause).clone(), trouble.clone())),
                None => news.healed.extend(self.open.get(*cause).cloned()),
            }
        }
        Some(news)
    }

    pub(crate) fn note_delivery(&mut self, News { broken, healed }: News, now: Instant) {
        for (cause, Trouble { name, occasion, .. }) in broken {
            self.differs_since.remove(&cause);
            self.open.insert(cause.clone(), Reported { cause, name, occasion });
        }
        for Reported { cause, .. } in healed {
            self.differs_since.remove(&cause);
            self.open.remove(&cause);
            let count = self.healings.get(&cause).map_or(0, |(count, _)| *count);
            self.healings.insert(cause, (count.saturating_add(1), now));
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_model::id::NodeId;
    use proptest::prelude::*;

    use super::*;

    const PATIENCE: u64 = 20;

    /// The messages about nodes that are down in these seconds: the second of each, with its broken and its healed nodes.
    fn messages(seconds: u64, down: impl Fn(u64) -> Vec<u128>) -> Vec<(u64, usize, usize)> {
        let (mut ledger, begun, mut all) = (Ledger::new(&[]), Instant::now(), Vec::new());
        let trouble = Trouble {
            name: String::new(),
            occasion: String::new(),
            text: String::new(),
            patience: Duration::from_secs(PATIENCE),
        };
        for second in 0..seconds {
            let troubles = down(second).into_iter().map(|node| (Cause::Node(NodeId::from_u128(node)), trouble.clone()));
            let (observation, now) = (
                Observation { troubles: troubles.collect(), ..Observation::default() },
                begun + Duration::from_secs(second),
            );
            if let Some(news) = ledger.observe(&observation, now) {
                all.push((second, news.broken.len(), news.healed.len()));
                ledger.note_delivery(news, now);
            }
        }
        all
    }

    #[test]
    fn nodes_that_fail_together_give_one_message_and_a_short_outage_none() {
        let rack = |second| Vec::from_iter((0..8).filter(|node| (*node..100 + node).contains(&second)).map(u128::from));
        assert_eq!(messages(200, rack), [(20, 8, 0), (115, 0, 8)]);
        assert_eq!(messages(200, |second| Vec::from_iter((second < PATIENCE).then_some(1))), []);
    }

    #[test]
    fn a_new_leader_repeats_nothing_and_reports_the_end() {
        let reported =
            Reported { cause: Cause::Deployment("shop".to_owned()), name: "shop".to_owned(), occasion: "1".to_owned() };
        let failed = |occasion: &str| {
            let trouble = Trouble {
                name: "shop".to_owned(),
                occasion: occasion.to_owned(),
                text: String::new(),
                patience: Duration::ZERO,
            };
            Observation { troubles: [(reported.cause.clone(), trouble)].into(), ..Observation::default() }
        };
        let under_way = Observation { undecided: [reported.cause.clone()].into(), ..Observation::default() };
        for (observation, expected) in [
            (failed("1"), None),
            (under_way, None),
            (failed("2"), Some((1, 0))),
            (Observation::default(), Some((0, 1))),
        ] {
            let (mut ledger, now) = (Ledger::new(std::slice::from_ref(&reported)), Instant::now());
            ledger.observe(&observation, now);
            let news = ledger.observe(&observation, now + HEALING_TIME);
            assert_eq!(news.map(|news| (news.broken.len(), news.healed.len())), expected, "{observation:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn whatever_the_rhythm_messages_alternate_are_few_and_end_with_the_truth(
            spans in prop::collection::vec(1..600_u64, 1..40),
            ends_broken: bool,
        ) {
            const HOUR: u64 = 3600;
            let rhythm = Vec::from_iter(spans.iter().cycle().zip([true, false].into_iter().cycle()).flat_map(|(span, is_down)| {
                (0..*span).map(move |_| is_down)
            }).take(HOUR as usize));
            let is_down = |second: u64| rhythm.get(second as usize).copied().unwrap_or(ends_broken);
            let all = messages(2 * HOUR, |second| Vec::from_iter(is_down(second).then_some(1)));
            for (number, (second, broken, healed)) in all.iter().enumerate() {
                prop_assert_eq!((*broken, *healed), if number % 2 == 0 { (1, 0) } else { (0, 1) });
                prop_assert_eq!(is_down(*second), number % 2 == 0);
            }
            prop_assert!(all.len() <= 8, "{all:?}");
            prop_assert_eq!(all.len() % 2 == 1, ends_broken);
            let first_long = (PATIENCE..2 * HOUR).find(|end| (end - PATIENCE..=*end).all(is_down));
            prop_assert_eq!(all.first().map(|(second, ..)| *second), first_long);
        }
    }
}
