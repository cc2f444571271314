//! Creates or updates a service within the transaction of a deployment's step, by the rules of any other creation or update.

use std::collections::BTreeSet;

use jiff::Timestamp;
use mesh_deployment::planner::Applied;
use mesh_model::home::Policy;
use mesh_model::id::ServiceId;
use mesh_model::service::Service;
use mesh_model::volume::{Use, VolumeGroup};
use mesh_store::Tx;
use mesh_volume::Survey;

use super::auth::{self, AuthChange};
use super::previous_spec::Origin;
use super::update::{fit_to, replace, store_update};
use super::volumes::named_volumes;
use super::{autoscale, create, validate, warnings};
use crate::{Error, convert, pushed_images, types};

/// A service that is to have a spec.
pub struct Put<'a> {
    /// The service is created unless there is one with this id.
    pub id: ServiceId,
    /// The spec, as a client would send it.
    pub spec: &'a types::ServiceSpec,
    /// Where the spec comes from.
    pub origin: Origin,
    /// The registry credentials, encoded as in the header `X-Registry-Auth`.
    pub auth: Option<&'a str>,
    /// The nodes' copies of the service's volumes.
    pub found: &'a Survey,
    /// What each service of the release needs together.
    pub groups: &'a [VolumeGroup],
}

impl Put<'_> {
    /// Stores the service. `coming` has the names of the deployment's services.
    pub fn apply(&self, tx: &mut Tx, coming: &[String], now: Timestamp) -> Result<Applied, Error> {
        let decode =
            |text| types::base64::decode(text).ok_or_else(|| Error::bad("its credentials are not base64-encoded"));
        let auth = self.auth.map_or(Ok(None), |text| auth::from_json(decode(text)?))?;
        let mut spec = self.spec.clone().with_defaults();
        validate::spec(&spec)?;
        let notices = if let Some(before) = tx.services().get(self.id).cloned() {
            fit_to(tx, &before, &mut spec);
            let service = replace(
                tx,
                Service::clone(&before),
                &spec,
                self.origin,
                &auth.map_or(AuthChange::Keep, AuthChange::New),
                now,
            )?;
            store_update(tx, &before, service, None, self.found, now)?
        } else {
            pushed_images::pin(tx, &mut spec);
            autoscale::keep_count(&mut spec, None);
            Vec::from_iter(create(tx, self.id, &spec, auth, self.found, now)?)
        };
        let group = volumes_of(self.spec).map(|own| own.connected(self.groups));
        if tx.services().get(self.id).is_some_and(|service| service.volume_group != group) {
            tx.modify::<Service>(self.id, |service| service.volume_group = group)?;
        }
        let stored = tx.find::<Service>(self.id)?;
        Ok(Applied {
            service: Some(convert::service(&stored)),
            revision: None,
            warnings: [warnings(tx, &stored, coming), notices].concat(),
        })
    }
}

/// The named volumes of a service's first slot, and its constraints. None if it has none, or no home.
pub(crate) fn volumes_of(spec: &types::ServiceSpec) -> Option<VolumeGroup> {
    let is_global = spec.mode.global.is_some() || spec.mode.global_job.is_some();
    Policy::of(&spec.labels).filter(|_| !is_global)?;
    let first = Use { service: spec.name.clone(), slot: 1, ..Use::default() };
    let volumes = BTreeSet::from_iter(named_volumes(spec).map(|source| first.spell(source)));
    let constraints = spec.task_template.placement.iter().flat_map(|placement| &placement.constraints);
    (!volumes.is_empty()).then(|| VolumeGroup { volumes, constraints: constraints.cloned().collect() })
}
