//! `/mesh/import/nodes/ID`: the [steps](HostStep) that a host takes for an import, and the way to its Docker Engine.

use std::collections::BTreeSet;
use std::path::Path as FilePath;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderValue, Method, Request, Response, StatusCode, header};
use axum::response::IntoResponse as _;
use mesh_base::atomic_file;
use mesh_control::find;
use mesh_images::{Credentials, Digest};
use mesh_model::node::Node;
use mesh_requests::EngineCall;
use mesh_runtime::{VolumeSpec, volume_marks};
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;

use super::handover::{self, Sites};
use super::{Api, firewall};
use crate::http::error::Error;
use crate::http::{body, proxy, uri};
use crate::local::{images, remote_containers};
use crate::types::{self, HostAnswer, HostQuestion, HostStep, ImageSource};
use crate::{ApiContext, runtime_error};

/// Where a node serves its own host.
pub(crate) const OWN_PATH: &str = "/mesh/import/nodes/self";
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// A step that waits for the engine holds up all others.
const ENGINE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

static RETURNING_IMAGES: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Serves `step` and `docker/PATH`, here or on another node.
pub(crate) async fn serve(
    State(api): Api,
    Path((node, _)): Path<(String, String)>,
    mut request: Request<Body>,
) -> Result<Response<Body>, Error> {
    let rest = request.uri().path().splitn(6, '/').nth(5).unwrap_or_default().to_owned();
    let other = if node == "self" { None } else { Some(find::<Node>(&*api.view().await?, &node)?.id) };
    if let Some(path) = rest.strip_prefix("docker/") {
        if let Some(other) = other {
            return remote_containers::forward(&api, other, &format!("{OWN_PATH}/{rest}"), request).await;
        }
        uri::set_path(&mut request, &format!("/{path}"))?;
        return to_engine(&api, request).await;
    }
    if rest != "step" || request.method() != Method::POST {
        return Err(Error::NoPage);
    }
    let step = body::parse(&body::read(request.into_body()).await?)?;
    let answer = match other {
        Some(other) => api.nodes().import_step(other, step).await.map_err(|error| Error::unavailable(error.text))??,
        None => run_step(api, step).await?,
    };
    Ok(Json(answer).into_response())
}

/// A step goes on if its client is lost, so that the next one waits for it.
pub(crate) async fn run_step(api: Arc<ApiContext>, step: HostStep) -> Result<HostAnswer, Error> {
    let (tasks, ended) = (api.tasks.clone(), |_| Error::internal("the step was cut off"));
    tasks.spawn(async move { take_step(&api, step).await }).await.map_err(ended)?
}

/// Calls this host's Docker Engine for the leader, which limits the time.
pub(crate) async fn call_engine(api: &ApiContext, call: EngineCall) -> Result<serde_json::Value, Error> {
    let method = if call.posted.is_some() { Method::POST } else { Method::GET };
    decode(send(api, method, &call.path, call.posted.unwrap_or_default()).await?).await
}

/// Without a version in its path, the engine answers in its newest.
async fn to_engine(api: &ApiContext, mut request: Request<Body>) -> Result<Response<Body>, Error> {
    let socket = api.containers.docker_socket();
    let silent = |error: &dyn std::fmt::Display| {
        Error::unavailable(format!(
            "the Docker Engine at {} (meshd's --docker-host) does not answer: {error}",
            socket.display()
        ))
    };
    request.headers_mut().insert(header::HOST, HeaderValue::from_static("docker"));
    let stream = UnixStream::connect(&socket).await.map_err(|error| silent(&error))?;
    proxy::send_request(&api.tasks, stream, request).await.map_err(|error| silent(&error))
}

async fn send(api: &ApiContext, method: Method, path: &str, sent: String) -> Result<Response<Body>, Error> {
    let request = Request::builder().method(method).uri(path).header(header::CONTENT_TYPE, "application/json");
    to_engine(api, request.body(sent.into()).map_err(|error| Error::bad(error.to_string()))?).await
}

async fn get<T: DeserializeOwned>(api: &ApiContext, path: &str) -> Result<T, Error> {
    call(api, Method::GET, path, String::new()).await
}

async fn call<T: DeserializeOwned>(api: &ApiContext, method: Method, path: &str, sent: String) -> Result<T, Error> {
    let answer = tokio::time::timeout(ENGINE_TIMEOUT, send(api, method, path, sent)).await;
    decode(
        answer.map_err(|_| {
            Error::unavailable(format!("the Docker Engine has not answered within {ENGINE_TIMEOUT:?}"))
        })??,
    )
    .await
}

/// The document in a response, or its error. An empty body counts as `null`.
async fn decode<T: DeserializeOwned>(answer: Response<Body>) -> Result<T, Error> {
    let (status, bytes) = (answer.status(), body::read_up_to(answer.into_body(), MAX_RESPONSE_BYTES).await?);
    if status.is_success() {
        return body::parse(if bytes.is_empty() { b"null" } else { &bytes });
    }
    let message = body::parse::<types::ErrorBody>(&bytes).map_or_else(|_| status.to_string(), |it| it.message);
    Err(Error::Refused { status, message })
}

/// Answers what needs no daemon: all but whether mesh has the volumes already. Blocks.
#[must_use]
pub fn ask_host(question: &HostQuestion) -> HostAnswer {
    let filled = question.directories.iter().filter(|it| volume_marks::has_files(FilePath::new(it))).cloned().collect();
    let [restricted, closed] = firewall::judge(&question.ports);
    let why = handover::check_root(FilePath::new(&question.docker_root)).err().map(|error| error.to_string());
    let stuck = question.volumes.iter().filter_map(|name| Some((name.clone(), why.clone()?))).collect();
    let enforces_selinux = std::fs::read("/sys/fs/selinux/enforce").is_ok_and(|mode| mode.starts_with(b"1"));
    HostAnswer { restricted, closed, filled, stuck, enforces_selinux, ..HostAnswer::default() }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Error::internal(error.to_string()))
}

async fn take_step(api: &ApiContext, step: HostStep) -> Result<HostAnswer, Error> {
    if api.containers.engine().is_some() {
        return Err(Error::precondition("meshd runs with `--runtime docker`, and an import needs its own runtime"));
    }
    let mut answer = HostAnswer::default();
    match step {
        HostStep::Ask(question) => {
            let (host, volumes) = (Volumes::new(api).await?, question.volumes.clone());
            answer = blocking(move || ask_host(&question)).await?;
            for name in volumes {
                if let Err(error) = host.on_files(&name, Sites::check).await {
                    answer.stuck.insert(name, error.to_string());
                }
            }
        }
        HostStep::Secret { container, file } => {
            let details: serde_json::Value = get(api, &format!("/containers/{container}/json")).await?;
            let pid = details["State"]["Pid"].as_u64().unwrap_or_default();
            let read = blocking(move || std::fs::read(format!("/proc/{pid}/root/run/secrets/{file}"))).await?;
            let bytes =
                read.map_err(|error| Error::internal(format!("failed to read a secret of Docker's: {error}")))?;
            answer.data = types::base64::encode(&bytes);
        }
        HostStep::Image { id, name, source } => answer.data = copy_image(api, &id, &name, source.as_ref()).await?,
        HostStep::ImagesBack(all) => {
            // The leader repeats a step that takes long.
            let _alone = RETURNING_IMAGES.lock().await;
            for (name, own) in all {
                return_image(api, &own, &name).await?;
            }
        }
        HostStep::Take(volumes) => Volumes::new(api).await?.take(&volumes).await?,
        HostStep::Lend { volumes, services } => {
            let containers = api.runtime().list().await.map_err(|error| runtime_error(&error))?;
            let mut running = containers.iter().filter(|it| matches!(it.state, mesh_runtime::State::Running { .. }));
            if let Some(it) = running.find(|it| it.name.split('.').next().is_some_and(|it| services.contains(it))) {
                return Err(Error::unavailable(format!("task {} still runs", it.name)));
            }
            Volumes::new(api).await?.give(&volumes, Sites::lend).await?;
        }
        HostStep::Return { volumes, kept } => {
            let host = Volumes::new(api).await?;
            host.give(&volumes, Sites::give_back).await?;
            host.release(&(&volumes - &kept)).await?;
        }
        HostStep::Release(volumes) => Volumes::new(api).await?.release(&volumes).await?,
    }
    Ok(answer)
}

/// Returns the image's ID, which differs from that of an engine with the containerd image store.
async fn copy_image(api: &ApiContext, id: &str, name: &str, source: Option<&ImageSource>) -> Result<String, Error> {
    let local = match (export_image(api, id).await, source) {
        // That store runs images whose layers it has never fetched, and exports them without.
        (Err(exporting), Some(source)) => pull_image(api, source).await.map_err(|pulling| {
            Error::internal(format!("Docker does not export it ({exporting}), and a pull has failed: {pulling}"))
        })?,
        (exported, _) => exported?,
    };
    let pulled =
        source.map(|it| it.digest.parse::<Digest>()).transpose().map_err(|error| Error::bad(error.to_string()))?;
    let own_id = images::find(api, &local).await?.id.to_string();
    api.runtime().adopt_image(&local, name, pulled).await.map_err(|error| runtime_error(&error))?;
    Ok(own_id)
}

/// Returns a name of the copy.
async fn export_image(api: &ApiContext, id: &str) -> Result<String, Error> {
    if let Ok(known) = images::known(api, id).await {
        return Ok(known);
    }
    let archive = send(api, Method::GET, &format!("/images/{id}/get"), String::new()).await?;
    if !archive.status().is_success() {
        return decode(archive).await;
    }
    let names = images::load::from_body(api, archive.into_body()).await?;
    images::known(api, names.first().ok_or_else(|| Error::internal("Docker has saved no image"))?).await
}

/// Pulls by the digest, because the tag may have moved. Returns that name.
async fn pull_image(api: &ApiContext, source: &ImageSource) -> Result<String, Error> {
    let login = source.auth.as_deref().and_then(types::base64::decode).map(|json| Credentials::of_docker(&json));
    let credentials = login.unwrap_or(Ok(Credentials::Anonymous)).map_err(|error| Error::bad(error.to_string()))?;
    let name = format!("{}@{}", source.repository, source.digest);
    api.runtime().pull(&name, &credentials).await.map_err(|error| runtime_error(&error))?;
    Ok(name)
}

/// A prune of Docker's deletes the images of services without tasks, and no registry may have them.
async fn return_image(api: &ApiContext, own: &str, name: &str) -> Result<(), Error> {
    let path = format!("/images/{name}/json");
    let inspect = || get::<serde_json::Value>(api, &path);
    match inspect().await {
        Err(error) if error.status() == StatusCode::NOT_FOUND => {}
        found => return found.map(drop),
    }
    let Ok(own) = images::known(api, own).await else { return Ok(()) };
    if own != name {
        api.runtime().adopt_image(&own, name, None).await.map_err(|error| runtime_error(&error))?;
    }
    let archive = images::save::archive(api, &[name]).await?.into_body();
    let request = Request::post("/images/load?quiet=1").header(header::CONTENT_TYPE, "application/x-tar").body(archive);
    let answer = to_engine(api, request.map_err(|error| Error::bad(error.to_string()))?).await?;
    // The engine reports a failure in the body, with the status 200.
    let said = body::read_up_to(answer.into_body(), MAX_RESPONSE_BYTES).await?;
    let failed =
        |_| Error::internal(format!("Docker has not loaded image {name}: {}", String::from_utf8_lossy(&said).trim()));
    inspect().await.map(drop).map_err(failed)
}

/// The volumes of both systems on this host, while neither another step nor a prune works on mesh's.
struct Volumes<'a> {
    api: &'a ApiContext,
    docker_root: std::path::PathBuf,
    _alone: tokio::sync::MutexGuard<'static, ()>,
}

impl<'a> Volumes<'a> {
    async fn new(api: &'a ApiContext) -> Result<Self, Error> {
        let alone = volume_marks::ARRIVING.lock().await;
        Ok(Self {
            api,
            docker_root: get::<types::SystemInfo>(api, "/info").await?.docker_root_dir.into(),
            _alone: alone,
        })
    }

    /// A failure has the status 409, because a repetition would not help.
    async fn on_files<T: Send + 'static>(
        &self,
        name: &str,
        work: fn(&Sites) -> std::io::Result<T>,
    ) -> Result<T, Error> {
        // This also checks the name.
        self.api.runtime().find_volume(name).await.map_err(|error| runtime_error(&error))?;
        let sites = Sites::new(&self.docker_root, FilePath::new(&self.api.containers.runtime().root), name);
        let refused =
            |error| Error::Refused { status: StatusCode::CONFLICT, message: format!("volume {name}: {error}") };
        blocking(move || work(&sites)).await?.map_err(refused)
    }

    async fn of_docker(&self, name: &str) -> Result<Option<types::Volume>, Error> {
        match get(self.api, &format!("/volumes/{name}")).await {
            Err(error) if error.status() == StatusCode::NOT_FOUND => Ok(None),
            found => found.map(Some),
        }
    }

    async fn create_in_docker(&self, name: &str) -> Result<(), Error> {
        let request = serde_json::json!({"Name": name}).to_string();
        call::<types::Volume>(self.api, Method::POST, "/volumes/create", request).await.map(drop)
    }

    /// A host without a volume gets a marker too, so that Docker cannot start there on an empty one.
    async fn take(&self, names: &BTreeSet<String>) -> Result<(), Error> {
        let (runtime, root, from) = (self.api.runtime(), self.api.containers.runtime().root, self.docker_root.clone());
        let noted = blocking(move || mesh_runtime::note_import(FilePath::new(&root), &from)).await?;
        noted.map_err(|error| runtime_error(&error))?;
        for name in names {
            let Some(volume) = self.of_docker(name).await? else {
                self.create_in_docker(name).await?;
                self.on_files(name, Sites::block).await?;
                continue;
            };
            let is_plain = volume.options.is_empty();
            if is_plain && !self.on_files(name, Sites::seize).await? {
                continue;
            }
            if runtime.find_volume(name).await.map_err(|error| runtime_error(&error))?.is_none() {
                let spec = VolumeSpec { labels: volume.labels, options: volume.options };
                runtime.make_volume(name, spec).await.map_err(|error| runtime_error(&error))?;
            }
            if is_plain {
                self.on_files(name, hold).await?;
                self.on_files(name, Sites::install).await?;
            }
        }
        Ok(())
    }

    async fn give(&self, names: &BTreeSet<String>, work: fn(&Sites) -> std::io::Result<()>) -> Result<(), Error> {
        let users = self.api.runtime().volume_users().await.map_err(|error| runtime_error(&error))?;
        for name in names {
            if let Some(user) = users.get(name).and_then(|it| it.first()) {
                return Err(Error::unavailable(format!("container {user} uses volume {name}: stop it")));
            }
            if self.of_docker(name).await?.is_none_or(|it| it.options.is_empty()) {
                self.on_files(name, work).await?;
            }
        }
        Ok(())
    }

    /// Docker cannot remove a volume that has a marker.
    async fn release(&self, names: &BTreeSet<String>) -> Result<(), Error> {
        for name in names {
            self.on_files(name, let_go).await?;
            if self.on_files(name, Sites::unblock).await? {
                // It stays, and is empty, if a stopped container has it.
                let _kept = call::<()>(self.api, Method::DELETE, &format!("/volumes/{name}"), String::new()).await;
            }
        }
        Ok(())
    }
}

/// Keeps mesh's prune from a volume, even if its service is removed. What mesh has known of an earlier copy is void.
fn hold(sites: &Sites) -> std::io::Result<()> {
    sites.mesh.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    atomic_file::write(&volume_marks::hold(&sites.mesh), b"", 0o600)?;
    volume_marks::change(&sites.mesh, |mark| *mark = mesh_model::volume::Mark::default())
}

fn let_go(sites: &Sites) -> std::io::Result<()> {
    let path = volume_marks::hold(&sites.mesh);
    if path.exists() { atomic_file::remove(&path) } else { Ok(()) }
}
