//! Gives a response the shape of an API version after [`BASE`] (moby, api/docs/CHANGELOG.md).
//!
//! The response may come from a handler, another node or an engine of any age, so each step leaves alone what has the shape already.

use axum::body::Body;
use axum::http::{Method, Request, Response, StatusCode, header};
use mesh_images::ARCHITECTURE;
use serde_json::{Map, Value, json};

use crate::http::body;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::http::version::{BASE, Version};

/// Maximum size of a response that is changed. That of `/system/df` has a kilobyte or two for each container.
const MAX_BYTES: usize = 64 << 20;

/// The members that a version has dropped: its minor number, the endpoint, the object, and their names.
const DROPPED: &[(u16, Endpoint, &str, &[&str])] = &[
    (
        49,
        Endpoint::Info,
        "/RegistryConfig",
        &["AllowNondistributableArtifactsCIDRs", "AllowNondistributableArtifactsHostnames"],
    ),
    (49, Endpoint::Info, "/ContainerdCommit", &["Expected"]),
    (49, Endpoint::Info, "/RuncCommit", &["Expected"]),
    (49, Endpoint::Info, "/InitCommit", &["Expected"]),
    (50, Endpoint::Info, "", &["BridgeNfIptables", "BridgeNfIp6tables"]),
    (50, Endpoint::Image, "/Config", &["Hostname", "Domainname", "AttachStdin", "AttachStdout", "AttachStderr"]),
    (50, Endpoint::Image, "/Config", &["Tty", "OpenStdin", "StdinOnce", "Image"]),
    (52, Endpoint::Info, "", &["KernelMemoryTCP"]),
    (52, Endpoint::Container, "/HostConfig", &["KernelMemoryTCP"]),
    (52, Endpoint::Container, "/NetworkSettings", &["Bridge", "HairpinMode", "EndpointID", "MacAddress"]),
    (52, Endpoint::Container, "/NetworkSettings", &["IPAddress", "IPPrefixLen", "Gateway", "SecondaryIPAddresses"]),
    (52, Endpoint::Container, "/NetworkSettings", &["GlobalIPv6Address", "GlobalIPv6PrefixLen", "IPv6Gateway"]),
    (
        52,
        Endpoint::Container,
        "/NetworkSettings",
        &["LinkLocalIPv6Address", "LinkLocalIPv6PrefixLen", "SecondaryIPv6Addresses"],
    ),
    (53, Endpoint::DiskUsage, "", &["LayersSize", "Images", "Containers", "Volumes", "BuildCache"]),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Endpoint {
    Info,
    Image,
    Container,
    Containers,
    DiskUsage,
}

/// What is to be done with the response to a request.
pub(crate) struct Shape {
    version: Version,
    endpoint: Endpoint,
    is_verbose: bool,
}

impl Shape {
    /// None if the response stays as it is. The request's version has been cut off its path.
    pub(crate) fn of(request: &Request<Body>) -> Option<Self> {
        let version = *request.extensions().get::<Version>().filter(|version| **version > BASE)?;
        let path = Some(request.uri().path()).filter(|_| request.method() == Method::GET)?;
        let endpoint = match path.split('/').collect::<Vec<_>>()[1..] {
            ["info"] => Endpoint::Info,
            ["system", "df"] => Endpoint::DiskUsage,
            ["containers", "json"] => Endpoint::Containers,
            ["containers", _, "json"] => Endpoint::Container,
            ["images", _, .., "json"] => Endpoint::Image,
            _ => return None,
        };
        Some(Self { version, endpoint, is_verbose: Params::of(request.uri()).is_ok_and(|it| it.flag("verbose")) })
    }

    pub(crate) async fn apply(&self, response: Response<Body>) -> Result<Response<Body>, Error> {
        if response.status() != StatusCode::OK {
            return Ok(response);
        }
        let (mut head, content) = response.into_parts();
        let mut value: Value = body::parse(&body::read_up_to(content, MAX_BYTES).await?)?;
        self.change(&mut value);
        head.headers.remove(header::CONTENT_LENGTH);
        head.headers.remove(header::TRANSFER_ENCODING);
        Ok(Response::from_parts(head, Body::from(format!("{value}\n"))))
    }

    fn change(&self, value: &mut Value) {
        let is_recent = self.version >= Version::of(52);
        match self.endpoint {
            Endpoint::Container => add_priorities(value),
            Endpoint::Containers => value.as_array_mut().into_iter().flatten().for_each(add_priorities),
            Endpoint::Image if is_recent => {
                let is_empty = |value: &Value| value.is_null() || *value == "";
                object(value, "/Config").into_iter().for_each(|config| config.retain(|_, value| !is_empty(value)));
                let is_optional = |name: &str| ["Parent", "Comment", "DockerVersion", "Author"].contains(&name);
                object(value, "")
                    .into_iter()
                    .for_each(|all| all.retain(|name, value| !is_optional(name) || !is_empty(value)));
            }
            Endpoint::DiskUsage
                if is_recent && value.get("LayersSize").is_some() && value.get("ImageUsage").is_none() =>
            {
                add_sums(value, self.is_verbose);
            }
            Endpoint::Info | Endpoint::Image | Endpoint::DiskUsage => {}
        }
        for (since, endpoint, path, names) in DROPPED {
            if let Some(members) =
                object(value, path).filter(|_| *endpoint == self.endpoint && self.version >= Version::of(*since))
            {
                members.retain(|name, _| !names.contains(&name.as_str()));
            }
        }
    }
}

fn object<'a>(value: &'a mut Value, path: &str) -> Option<&'a mut Map<String, Value>> {
    value.pointer_mut(path)?.as_object_mut()
}

fn add_priorities(container: &mut Value) {
    let networks = object(container, "/NetworkSettings/Networks").into_iter().flat_map(Map::values_mut);
    for network in networks.filter_map(Value::as_object_mut) {
        network.entry("GwPriority").or_insert(0.into());
    }
}

/// Adds what the CLI used to work out from the lists of `/system/df`.
fn add_sums(usage: &mut Value, is_verbose: bool) {
    let number = |item: &Value, path: &str| item.pointer(path).and_then(Value::as_i64).unwrap_or(0).max(0);
    let is_active = |item: &Value| {
        number(item, "/Containers") + number(item, "/UsageData/RefCount") > 0
            || item["InUse"] == true
            || ["running", "paused", "restarting"].iter().any(|state| item["State"] == *state)
    };
    for (list, sums, size) in [
        ("Images", "ImageUsage", "/Size"),
        ("Containers", "ContainerUsage", "/SizeRw"),
        ("Volumes", "VolumeUsage", "/UsageData/Size"),
        ("BuildCache", "BuildCacheUsage", "/Size"),
    ] {
        let items = usage[list].as_array().cloned().unwrap_or_default();
        let total =
            if list == "Images" { number(usage, "/LayersSize") } else { items.iter().map(|it| number(it, size)).sum() };
        let unused = items.iter().filter(|item| !is_active(item));
        let reclaimable: i64 = unused.clone().map(|item| number(item, size) - number(item, "/SharedSize")).sum();
        let active = items.len() - unused.count();
        usage[sums] =
            json!({"ActiveCount": active, "TotalCount": items.len(), "Reclaimable": reclaimable, "TotalSize": total});
        if is_verbose {
            usage[sums]["Items"] = items.into();
        }
    }
}

/// Refuses the `platform` that requests about images may name since version 1.48, unless it is the one that the store holds.
pub(crate) fn check_platform(request: &Request<Body>) -> Result<(), Error> {
    let params = Some(request.uri()).filter(|uri| uri.path().starts_with("/images/")).map(Params::of).transpose()?;
    let named = params.iter().flat_map(|params| [params.get("platform"), params.get("platforms")]).flatten();
    let mut platforms = named.filter_map(|text| serde_json::from_str::<Value>(text).ok());
    let Some(other) = platforms.find(|it| it["architecture"].as_str().is_some_and(|of| of != ARCHITECTURE)) else {
        return Ok(());
    };
    let message = format!("this node holds images only for linux/{ARCHITECTURE}, not for {}", other["architecture"]);
    Err(Error::Refused { status: StatusCode::NOT_FOUND, message })
}
