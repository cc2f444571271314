//! Test registries, on this machine or in a testbed: a real one with authentication, and one with fault injection.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use harness::Host;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Its user and the password.
pub(crate) const USER: (&str, &str) = ("app", "secret");

/// It ends with this value.
pub(crate) struct Registry {
    process: Child,
    /// Where it is found.
    pub(crate) address: String,
    /// What puts a command where it runs.
    inside: Vec<String>,
}

impl Registry {
    /// On this machine, for this machine.
    pub(crate) fn start(files: &Path) -> Self {
        Self::on_loopback(files, "")
    }

    /// The same with HTTPS.
    pub(crate) fn start_with_tls(files: &Path) -> Self {
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let pem = files.join("registry.pem");
        fs::write(&pem, own.cert.pem() + &own.signing_key.serialize_pem()).unwrap();
        Self::on_loopback(files, &format!("  tls: {{certificate: {0}, key: {0}}}\n", pem.display()))
    }

    fn on_loopback(files: &Path, http: &str) -> Self {
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let address = format!("127.0.0.1:{port}");
        let registry = Self::run(files, address, http, Vec::new());
        registry.wait(|| TcpStream::connect(&registry.address).is_ok());
        registry
    }

    /// On a machine of a bed, for all of them.
    pub(crate) fn start_on(host: &Host, files: &Path) -> Self {
        let inside = vec!["nsenter".to_owned(), format!("--net={}", host.ns.path().display())];
        let registry = Self::run(files, format!("{}:5000", host.ip4), "", inside);
        registry.wait(|| host.ns.enter(|| TcpStream::connect(&registry.address).is_ok()).unwrap_or(false));
        registry
    }

    /// `http` has further lines for that section of its configuration.
    fn run(files: &Path, address: String, http: &str, inside: Vec<String>) -> Self {
        let users = files.join("users");
        // bcrypt of "secret", as `htpasswd -B` writes it.
        fs::write(&users, "app:$2y$05$QUd212ecEVqHXSKTssQW9O/f0JJ.mway5310kLm.xU3axC37uqfUm\n").unwrap();
        let config = files.join("registry.yml");
        let text = format!(
            "version: 0.1\nlog:\n  level: error\nstorage:\n  filesystem:\n    rootdirectory: {}\nhttp:\n  addr: {address}\n{http}{}",
            files.join("registry").display(),
            format_args!("auth:\n  htpasswd:\n    realm: test\n    path: {}\n", users.display()),
        );
        fs::write(&config, text).unwrap();
        let process = Self::command(&inside, "docker-registry").arg("serve").arg(&config).spawn();
        Self { process: process.expect("docker-registry is installed"), address, inside }
    }

    fn command(inside: &[String], program: &str) -> Command {
        let mut argv = inside.iter().map(String::as_str).chain([program]);
        let mut command = Command::new(argv.next().unwrap_or_default());
        command.args(argv).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command
    }

    fn wait(&self, is_there: impl Fn() -> bool) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !is_there() {
            assert!(Instant::now() < deadline, "the registry does not start");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Another address of it, at which each connection is answered only after `delay`.
    pub(crate) fn far_away(&self, delay: Duration) -> String {
        let (listener, near) = (TcpListener::bind("127.0.0.1:0").unwrap(), self.address.clone());
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let server = TcpStream::connect(&near).unwrap();
                for (mut from, mut to) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)]
                {
                    std::thread::spawn(move || {
                        std::thread::sleep(delay);
                        let _ = std::io::copy(&mut from, &mut to);
                        let _ = to.shutdown(std::net::Shutdown::Write);
                    });
                }
            }
        });
        address
    }

    /// Puts an image there, from an OCI layout.
    pub(crate) fn push(&self, layout: &Path, name: &str) {
        let mut skopeo = Self::command(&self.inside, "skopeo");
        skopeo.args(["copy", "--dest-tls-verify=false", "--dest-creds", &format!("{}:{}", USER.0, USER.1)]);
        skopeo.arg(format!("oci:{}", layout.display())).arg(format!("docker://{}/{name}", self.address));
        let output = skopeo.stderr(Stdio::piped()).output().expect("skopeo is installed");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Of a blob that is longer, a registry that fails sends so much.
const PART: usize = 100_000;

/// How a registry fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The connection ends in the middle of a large blob, so many times.
    Breaks(usize),
    /// Nothing more comes of a large blob, until there is another fault.
    Hangs,
}

/// A registry of one image under all names.
pub(crate) struct Faulty {
    /// Where it is found.
    pub(crate) address: String,
    fault: Arc<Mutex<Fault>>,
}

impl Faulty {
    /// On this machine, for this machine; `layout` has the image of this manifest.
    pub(crate) fn start(layout: PathBuf, manifest: &str, fault: Fault) -> Self {
        Self::run(TcpListener::bind("127.0.0.1:0").unwrap(), layout, manifest, fault)
    }

    /// On a machine of a bed, for all of them.
    pub(crate) fn start_on(host: &Host, layout: PathBuf, manifest: &str, fault: Fault) -> Self {
        let listener = host.ns.enter(|| TcpListener::bind((host.ip4, 5000))).unwrap().unwrap();
        Self::run(listener, layout, manifest, fault)
    }

    fn run(listener: TcpListener, layout: PathBuf, manifest: &str, fault: Fault) -> Self {
        let address = listener.local_addr().unwrap().to_string();
        let fault = Arc::new(Mutex::new(fault));
        let (failing, manifest) = (Arc::clone(&fault), manifest.to_owned());
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (layout, manifest, fault) = (layout.clone(), manifest.clone(), Arc::clone(&failing));
                std::thread::spawn(move || answer(&stream, &layout, &manifest, &fault));
            }
        });
        Self { address, fault }
    }

    /// From now on it fails so.
    pub(crate) fn fail(&self, fault: Fault) {
        *self.fault.lock().unwrap_or_else(PoisonError::into_inner) = fault;
    }
}

/// Answers one request, and closes.
fn answer(mut stream: &TcpStream, layout: &Path, manifest: &str, fault: &Mutex<Fault>) {
    let mut request = vec![0; 8192];
    let length = harness::uninterrupted(|| stream.read(&mut request)).unwrap_or(0);
    // Clients try TLS first.
    if !request[0].is_ascii_uppercase() {
        return;
    }
    let request = String::from_utf8_lossy(&request[..length]).to_lowercase();
    let path = request.split(' ').nth(1).unwrap_or_default().to_owned();
    let range = request.lines().find_map(|line| line.strip_prefix("range: bytes=")?.trim_end_matches('-').parse().ok());
    let digest = match path.rsplit_once('/') {
        Some((before, _)) if before.ends_with("/manifests") => manifest.to_owned(),
        Some((before, digest)) if before.ends_with("/blobs") => digest.to_owned(),
        _ => String::new(),
    };
    let blob = layout.join("blobs").join(digest.replace(':', "/"));
    let bytes = if digest.is_empty() { Vec::new() } else { fs::read(blob).unwrap_or_default() };
    let from = range.unwrap_or(0_usize).min(bytes.len());
    let status = if range.is_some() { "206 Partial Content" } else { "200 OK" };
    let media = if path.contains("/manifests/") {
        "application/vnd.oci.image.manifest.v1+json"
    } else {
        "application/octet-stream"
    };
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {media}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        bytes.len() - from
    );
    let body = &bytes[from..];
    let fails = path.contains("/blobs/") && body.len() > PART && {
        let mut fault = fault.lock().unwrap_or_else(PoisonError::into_inner);
        match &mut *fault {
            Fault::Breaks(left) => std::mem::replace(left, left.saturating_sub(1)) > 0,
            Fault::Hangs => true,
        }
    };
    let end = if fails { PART } else { body.len() };
    let _ = stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(&body[..end]));
    while fails && *fault.lock().unwrap_or_else(PoisonError::into_inner) == Fault::Hangs {
        std::thread::sleep(Duration::from_millis(20));
    }
    let _ = stream.shutdown(std::net::Shutdown::Both);
}
