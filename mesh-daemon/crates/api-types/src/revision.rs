//! The revisions of stacks, and the versions of their secrets and configs. A mesh extension.

use super::{NetworkCreateRequest, ServiceSpec, wire};

wire! {
    /// `Outcome` is `unfinished`, `submitted`, `succeeded` or `failed`. `Payloads` has the IDs of the secrets and configs of
    /// `Services`, which a list omits.
    Revision {
        number "Number": u64,
        created_at "CreatedAt": String,
        description "Description": String,
        outcome "Outcome": String,
        payloads "Payloads": Vec<String>,
        services "Services"?: Vec<ServiceSpec>,
    }
    /// What a deployment would submit, and the IDs of the services that it would remove.
    StackPlan {
        networks "Networks": Vec<NetworkCreateRequest>,
        services "Services": Vec<ServiceSpec>,
        removed "Removed": Vec<String>,
    }
    /// The name under which a stack's secret or config has, or will have, some content.
    PayloadVersion {
        name "Name": String,
    }
}

/// Splits `NAME.vN`, a later version of a secret or config. The first version has the plain name.
#[must_use]
pub fn payload_version(name: &str) -> Option<(&str, u64)> {
    let (base, number) = name.rsplit_once(".v")?;
    Some((base, number.parse().ok()?))
}

/// The start of a name, to which the number of a version is appended. Names have at most 64 characters.
#[must_use]
pub fn payload_stem(name: &str) -> &str {
    &name[..name.floor_char_boundary(57)]
}
