//! Decides which pushed images and revisions the swarm keeps.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use mesh_model::id::{PushedImageId, RevisionId};
use mesh_model::pushed_image::pinned_digest;
use mesh_model::revision::{KEPT_REVISIONS, Outcome, Revision, STACK_LABEL};
use mesh_model::task::TaskSpec;

use super::state::Tables;

/// What nothing uses stays this long after it was pushed or written: the deployment that will use it may be under way.
pub const MIN_AGE: SignedDuration = SignedDuration::from_hours(1);
/// The latest tags of a repository that stay although nothing uses them. A pipeline may push a tag for each commit.
const KEPT_TAGS: usize = 5;

/// The digests that services, their previous specs, their tasks and revisions pin, each with one that does.
pub fn image_users(view: &Tables) -> BTreeMap<&str, String> {
    fn digest(spec: &TaskSpec) -> Option<&str> {
        pinned_digest(&spec.container.image).filter(|_| spec.has_pushed_image)
    }
    let mut users = BTreeMap::new();
    for task in view.tasks().iter().filter(|task| !task.status.state.is_terminal()) {
        users.extend(digest(&task.spec).map(|digest| (digest, format!("task {}", task.id))));
    }
    for revision in view.revisions().iter() {
        let user = format!("revision {} of stack {}", revision.number, revision.stack);
        users.extend(revision.images.iter().map(|digest| (digest.as_str(), user.clone())));
    }
    // The last one is named: a service that runs the image, if there is one.
    let previous = view.services().iter().filter_map(|service| Some((service, service.previous_spec.as_deref()?)));
    for (service, spec) in previous.chain(view.services().iter().map(|service| (service, &service.spec))) {
        users.extend(digest(&spec.task).map(|digest| (digest, format!("service {}", service.spec.annotations.name))));
    }
    users
}

/// The pushed images that may go.
pub fn expired_images(view: &Tables, now: Timestamp) -> Vec<PushedImageId> {
    if view.pushed_images().is_empty() {
        return Vec::new();
    }
    let (users, mut tags) = (image_users(view), BTreeMap::<_, usize>::new());
    let mut images: Vec<_> = view.pushed_images().iter().collect();
    images.sort_by_key(|image| std::cmp::Reverse(image.pushed_at));
    images.retain(|image| {
        let count = tags.entry(image.name.rsplit_once(':').map(|(repository, _)| repository.to_owned())).or_default();
        *count += usize::from(image.is_tagged);
        let is_latest = image.is_tagged && *count <= KEPT_TAGS;
        !is_latest && !users.contains_key(image.parts.digest.as_str()) && now.duration_since(image.pushed_at) > MIN_AGE
    });
    images.into_iter().map(|image| image.id).collect()
}

/// The revisions of a stack, oldest first.
pub fn revisions_of<'a>(view: &'a Tables, stack: &str) -> Vec<&'a Revision> {
    let all = view.revisions().iter().filter(|revision| revision.stack.eq_ignore_ascii_case(stack));
    let mut all: Vec<&Revision> = all.map(AsRef::as_ref).collect();
    all.sort_by_key(|revision| revision.number);
    all
}

/// Those of them that are too many.
pub fn surplus_revisions(view: &Tables, stack: &str) -> Vec<RevisionId> {
    let all = revisions_of(view, stack);
    let last_good = all.iter().rfind(|revision| revision.outcome == Outcome::Succeeded).map(|revision| revision.id);
    let older = all.iter().rev().skip(KEPT_REVISIONS).map(|revision| revision.id);
    older.filter(|id| Some(*id) != last_good).collect()
}

/// The revisions of stacks that have no services, as after `docker stack rm`.
pub fn orphaned_revisions(view: &Tables, now: Timestamp) -> Vec<RevisionId> {
    let stacks = view.services().iter().filter_map(|service| service.spec.annotations.labels.get(STACK_LABEL));
    let stacks: BTreeSet<_> = stacks.collect();
    let orphans = view.revisions().iter().filter(|revision| !stacks.contains(&revision.stack));
    orphans.filter(|it| now.duration_since(it.meta.updated_at) > MIN_AGE).map(|revision| revision.id).collect()
}

#[cfg(test)]
mod tests {
    use mesh_model::clock::Clock;
    use mesh_model::id::ServiceId;
    use mesh_model::meta::Meta;
    use mesh_model::pushed_image::{ImageParts, PushedImage};
    use mesh_model::service::{Service, ServiceSpec};

    use super::*;
    use crate::Store;

    fn revision(number: u64, outcome: Outcome, image: &str) -> Revision {
        Revision {
            id: RevisionId::from_u128(number.into()),
            meta: Meta::default(),
            name: format!("shop@{number}"),
            stack: "shop".to_owned(),
            number,
            description: String::new(),
            outcome,
            specs: String::new(),
            images: [image.to_owned()].into(),
            payloads: BTreeSet::new(),
        }
    }

    #[tokio::test]
    async fn an_image_stays_while_it_is_used_new_or_among_the_latest_tags() {
        let store = Store::local(Clock::new(|| Timestamp::UNIX_EPOCH));
        let image = |number: u8| PushedImage {
            id: PushedImageId::from_u128(number.into()),
            meta: Meta::default(),
            name: format!("docker.io/library/shop:{number}"),
            is_tagged: number < 10,
            pushed_at: Timestamp::from_second(number.into()).unwrap(),
            parts: ImageParts { digest: number.to_string(), ..ImageParts::default() },
        };
        let spec = |digest: &str| {
            let mut spec = ServiceSpec::default();
            (spec.task.container.image, spec.task.has_pushed_image) = (format!("shop@{digest}"), true);
            spec
        };
        let service =
            Service { previous_spec: Some(spec("2").into()), ..Service::new(ServiceId::from_u128(1), spec("1")) };
        let filled = store.update(|tx| {
            (1..=10).try_for_each(|number| tx.create(image(number)))?;
            tx.create(revision(1, Outcome::Failed, "3"))?;
            tx.create(service.clone())
        });
        filled.await.unwrap();
        let (view, start) = (store.view(), Timestamp::UNIX_EPOCH);
        assert_eq!(
            (expired_images(&view, start + MIN_AGE), orphaned_revisions(&view, start + MIN_AGE)),
            (vec![], vec![])
        );
        assert_eq!(expired_images(&view, start + MIN_AGE * 2), [10, 4].map(PushedImageId::from_u128));
        assert_eq!(orphaned_revisions(&view, start + MIN_AGE * 2).len(), 1);
    }

    #[tokio::test]
    async fn a_stack_keeps_ten_revisions_and_the_last_good_one() {
        let store = Store::local(Clock::new(|| Timestamp::UNIX_EPOCH));
        let outcome = |number| if number < 3 { Outcome::Succeeded } else { Outcome::Failed };
        store
            .update(|tx| (1..=13).try_for_each(|number| tx.create(revision(number, outcome(number), ""))))
            .await
            .unwrap();
        assert_eq!(surplus_revisions(&store.view(), "shop"), [3, 1].map(RevisionId::from_u128));
    }
}
