//! Whether a rollback would bring a service back to a place that another has taken over.

use jiff::SignedDuration;

use super::{Key, Tables};
use crate::model::container::ContainerSpec;
use crate::model::places::Places;
use crate::model::service::{Service, ServiceMode};
use crate::model::state::TaskState;

/// A deployment changes its services one by one, in any order, within this time.
const DEPLOYMENT_TIME: SignedDuration = SignedDuration::from_mins(1);

/// Says which service has the place. None if the previous spec has no place that the current one has left, or if the services
/// that name one have shared it with this service before.
#[must_use]
pub fn taken_over(view: &Tables, service: &Service) -> Option<String> {
    let (kept, previous) =
        (service.spec.task.container.places(), service.previous_spec.as_ref()?.task.container.places());
    let left_at =
        service.update_status.as_ref().and_then(|status| status.started_at).unwrap_or(service.meta.updated_at);
    previous.0.into_iter().filter(|place| !kept.0.contains(place)).find_map(|place| {
        let text = place.to_string_lossy().into_owned();
        // The first differs between services, and the second holds no files.
        let place = Some(Places(vec![place])).filter(|_| !text.contains(".Service.") && !text.ends_with(".sock"))?;
        let names = |container: &ContainerSpec| container.places().overlap(&place);
        let has_shared = |other: &Service| {
            let is_old = left_at.duration_since(other.meta.created_at) > DEPLOYMENT_TIME;
            let running =
                view.tasks().by_key(Key::Service(other.id)).filter(|it| it.status.state == TaskState::Running);
            (is_old && other.previous_spec.as_ref().is_none_or(|previous| names(&previous.task.container)))
                || running.filter(|task| task.status.timestamp < left_at).any(|task| names(&task.spec.container))
        };
        let mut others = view.services().iter().filter(|it| it.spec.mode != ServiceMode::Replicated { replicas: 0 });
        let other = others.find(|it| it.id != service.id && names(&it.spec.task.container) && !has_shared(it))?;
        Some(format!("service {} has taken over {text}, and both would write to it", other.spec.annotations.name))
    })
}
