//! Managers that return from an old disk. That no other history raises an alarm is checked by every [`Simulation::converge`].

use std::time::Duration;

use mesh_daemon::cluster::raft::RaftId;
use mesh_daemon::store::View;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{sleep, timeout};

use super::simulate;
use super::simulation::{Simulation, write};

/// Writes so many objects from this number on.
async fn write_all(sim: &Simulation, at: RaftId, first: u128, count: u64) {
    let mut numbers = first..;
    for _ in 0..count {
        while write(&sim.up[&at].store, numbers.next().unwrap()).await.is_err() {
            sleep(Duration::from_millis(100)).await;
        }
    }
}

fn count(view: &View, numbers: std::ops::Range<u128>) -> usize {
    view.configs().iter().filter(|config| numbers.contains(&config.id.to_u128())).count()
}

#[test]
fn raft_a_manager_whose_writes_a_majority_has_forgotten_stops_with_its_own_state() {
    for (seed, (own, later)) in [(5, 1), (5, 5), (5, 15), (1, 10), (90, 2)].into_iter().cycle().take(10).enumerate() {
        simulate(seed as u64, |rng| async move {
            let mut sim = Simulation::with_voters(rng, 3).await;
            sim.raise_format().await;
            sim.converge().await;
            let image = sim.disks[&2].image();
            sim.crash(3);
            // With elections among what is forgotten, it returns with the highest term.
            for _ in 0..seed / 5 * 3 {
                [1, 2].into_iter().for_each(|id| sim.crash(id));
                sim.start(1).await;
                sim.start(2).await;
                sleep(Duration::from_secs(5)).await;
            }
            write_all(&sim, 1, 1000, own).await;
            // The commit index reaches the disk within a second.
            sleep(Duration::from_millis(1500)).await;
            [1, 2].into_iter().for_each(|id| sim.crash(id));
            sim.disks.insert(2, image);
            sim.start(2).await;
            sim.start(3).await;
            write_all(&sim, 2, 2000, later).await;
            sim.start(1).await;
            let saved = timeout(Duration::from_secs(30), sim.up[&1].raft.diverged()).await.expect("it goes on");
            assert!(count(&saved, 1000..2000) as u64 >= own && count(&saved, 2000..3000) == 0);
            assert!(sim.up[&1].store.fresh_view().await.is_err());
            write_all(&sim, 3, 3000, 1).await;
            // It has no vote.
            sim.crash(2);
            sleep(Duration::from_secs(5)).await;
            assert!(write(&sim.up[&3].store, 4000).await.is_err());
            assert_eq!(sim.up[&3].raft.status().stopped, None);
        });
    }
}

#[test]
fn raft_a_forgotten_vote_that_gives_a_term_two_leaders_is_found() {
    for seed in 0..8 {
        simulate(seed, |rng| async move {
            let mut sim = Simulation::with_voters(rng, 3).await;
            sim.raise_format().await;
            sim.converge().await;
            let image = sim.disks[&2].image();
            sim.crash(1);
            write_all(&sim, 3, 1000, 2).await;
            sleep(Duration::from_millis(1500)).await;
            [2, 3].into_iter().for_each(|id| sim.crash(id));
            sim.disks.insert(2, image);
            sim.start(1).await;
            sim.start(2).await;
            write_all(&sim, 1, 2000, seed % 4 + 1).await;
            sim.start(3).await;
            let saved = timeout(Duration::from_secs(30), sim.up[&3].raft.diverged()).await.expect("it goes on");
            assert!(count(&saved, 1000..2000) >= 2);
            write_all(&sim, 1, 3000, 1).await;
        });
    }
}

/// The invariant: once all managers run again, a majority works with one state, and any other manager has stopped.
#[test]
fn raft_after_any_history_with_an_old_disk_those_that_serve_agree() {
    for seed in 0..16 {
        simulate(seed, |rng| async move {
            let (mut sim, mut chance) = (Simulation::with_voters(rng, 3).await, StdRng::seed_from_u64(seed));
            sim.raise_format().await;
            sim.converge().await;
            let forgetful = chance.random_range(1..=3);
            let (image, others) = (sim.disks[&forgetful].image(), [forgetful % 3 + 1, (forgetful + 1) % 3 + 1]);
            let (mut image, mut first) = (Some(image), 0);
            (1..=3).for_each(|id| sim.crash(id));
            // It forms a majority with each of the others in turn, for some terms.
            for partner in others {
                for _ in 0..chance.random_range(1..4) {
                    sim.start(forgetful).await;
                    sim.start(partner).await;
                    first += 1000;
                    write_all(&sim, partner, first, chance.random_range(1..8)).await;
                    sleep(Duration::from_millis(chance.random_range(0..2000))).await;
                    [forgetful, partner].into_iter().for_each(|id| sim.crash(id));
                }
                sim.disks.extend(image.take().map(|image| (forgetful, image)));
            }
            sim.start(forgetful).await;
            sim.start(others[1]).await;
            write_all(&sim, forgetful, 20_000, 1).await;
            sim.start(others[0]).await;
            sleep(Duration::from_secs(10)).await;
            timeout(Duration::from_secs(30), write_all(&sim, forgetful, 30_000, 1))
                .await
                .expect("the majority has stopped");
            sleep(Duration::from_secs(2)).await;
            let configs = |id: &RaftId| Vec::from_iter(sim.up[id].store.view().configs().iter().map(|it| it.id));
            assert_eq!(configs(&forgetful), configs(&others[1]));
            let has_stopped = timeout(Duration::from_secs(1), sim.up[&others[0]].raft.diverged()).await.is_ok();
            assert!(has_stopped || configs(&forgetful) == configs(&others[0]));
        });
    }
}

#[test]
fn raft_one_manager_on_an_old_disk_only_catches_up() {
    for (seed, missed) in [1, 10, 200].into_iter().cycle().take(6).enumerate() {
        simulate(seed as u64, |rng| async move {
            let mut sim = Simulation::with_voters(rng, 3).await;
            let before_the_upgrade = sim.disks[&2].image();
            sim.raise_format().await;
            let image = if seed < 3 { sim.disks[&2].image() } else { before_the_upgrade };
            write_all(&sim, 1, 1000, missed).await;
            sim.converge().await;
            sim.crash(2);
            sim.disks.insert(2, image);
            sim.start(2).await;
            write_all(&sim, 1, 2000, 3).await;
            assert!(sim.converge().await.lineage().is_some());
        });
    }
}
