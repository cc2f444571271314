//! Secret and config types.

use super::{Driver, Labels, Version, wire};

wire! {
    /// A secret or a config. Only secrets use `Driver`.
    Payload {
        id "ID": String,
        version "Version": Version,
        created_at "CreatedAt": String,
        updated_at "UpdatedAt": String,
        spec "Spec": PayloadSpec,
    }
    PayloadSpec {
        name "Name": String,
        labels "Labels": Labels,
        data "Data"?: String,
        driver "Driver"?: Option<Driver>,
        templating "Templating"?: Option<Driver>,
    }
}
