//! The AppArmor profile of containers. It has the effect of Docker's `docker-default`, and another name, because an engine on
//! the same host loads its own.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use mesh_model::container::Privileges;
use parking_lot::Mutex;

use crate::oci::runtime_cli::{find, run};

const PROFILE: &str = "mesh-default";

/// Why the profile could not be loaded.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error("securityfs is not mounted on /sys/kernel/security")]
    NoSecurityfs,
    #[error("apparmor_parser is not installed")]
    NoParser,
    #[error("pipe the profile to apparmor_parser")]
    Pipe(#[source] io::Error),
    #[error(transparent)]
    Parser(crate::oci::runtime_cli::ProgramError),
}

/// AppArmor on a host whose kernel has it enabled.
pub(in crate::oci) struct AppArmor {
    /// The kernel's list of loaded profiles.
    profiles: PathBuf,
    find_parser: fn() -> Option<PathBuf>,
    /// Why the profile is not loaded.
    failure: Mutex<Option<String>>,
}

impl AppArmor {
    /// Loads the profile, replacing that of an earlier version. None without AppArmor.
    pub(in crate::oci) fn detect() -> Option<Self> {
        let enabled = fs::read_to_string("/sys/module/apparmor/parameters/enabled").ok()?;
        let profiles = "/sys/kernel/security/apparmor/profiles";
        enabled.starts_with('Y').then(|| Self::open(profiles.into(), || find("apparmor_parser")))
    }

    fn open(profiles: PathBuf, find_parser: fn() -> Option<PathBuf>) -> Self {
        let apparmor = Self { profiles, find_parser, failure: Mutex::default() };
        apparmor.load();
        apparmor
    }

    /// The profile for a container; none if it cannot be loaded. Loads it again if it has been removed. May block.
    pub(in crate::oci) fn profile(&self, privileges: &Privileges) -> Option<&'static str> {
        if privileges.apparmor_disabled {
            return self.profiles.exists().then_some("unconfined");
        }
        ((self.warning().is_none() && self.is_loaded()) || self.load()).then_some(PROFILE)
    }

    /// Says why new containers run without the profile, if they do.
    pub(in crate::oci) fn warning(&self) -> Option<String> {
        let failure = self.failure.lock();
        failure.as_ref().map(|why| format!("containers run without an AppArmor profile: {why}"))
    }

    fn is_loaded(&self) -> bool {
        let loaded = fs::read_to_string(&self.profiles).unwrap_or_default();
        loaded.lines().any(|line| line.split(' ').next() == Some(PROFILE))
    }

    /// Returns whether the kernel has a profile of this name afterwards.
    fn load(&self) -> bool {
        let failure = self.run_parser().err().map(|error| mesh_base::report::chain(&error));
        if let Some(why) = &failure {
            tracing::warn!(why, "failed to load the AppArmor profile of containers");
        }
        let failure = failure.filter(|_| !self.is_loaded());
        let is_loaded = failure.is_none();
        *self.failure.lock() = failure;
        is_loaded
    }

    fn run_parser(&self) -> Result<(), LoadError> {
        if !self.profiles.exists() {
            return Err(LoadError::NoSecurityfs);
        }
        let parser = (self.find_parser)().ok_or(LoadError::NoParser)?;
        let input = || -> io::Result<_> {
            let (reader, mut writer) = io::pipe()?;
            // The text fits into the smallest pipe, one page.
            writer.write_all(text().as_bytes())?;
            Ok(reader)
        };
        let input = input().map_err(LoadError::Pipe)?;
        run(Command::new(parser).args(["--replace", "--skip-cache", "--quiet"]).stdin(input)).map_err(LoadError::Parser)
    }
}

/// The profile's source. It includes no abstractions, which a host may lack.
fn text() -> String {
    // From ABI 4.0 on, `network` does not cover Unix sockets. Older parsers know no `abi`.
    let abi = if Path::new("/etc/apparmor.d/abi/3.0").exists() { "abi <abi/3.0>," } else { "" };
    let (sysctls, sysfs) = (all_but("kernel/shm"), all_but("fs/cgroup"));
    // With `no-new-privileges`, crun stacks its own profile on this one, so a task's processes have a label with `//&`.
    // `network alg` closes the way around seccomp that socketcall(2) gives 32-bit programs.
    format!(
        "{abi}
profile {PROFILE} flags=(attach_disconnected,mediate_deleted) {{
  capability,
  file,
  network,
  umount,
  signal (receive),
  signal (send) peer={PROFILE},
  signal (send) peer=\"{PROFILE}//&*\",
  ptrace (readby,tracedby),
  ptrace (read,trace) peer={PROFILE},
  ptrace (read,trace) peer=\"{PROFILE}//&*\",

  deny mount,
  deny network alg,
  deny /proc/{{kcore,sysrq-trigger}} rwlkx,
  deny /proc/* w,
  deny /proc/{{[^1-9s/],s[^y/],sy[^s/],sys[^/]}}** w,
  deny /proc/sys/{sysctls} w,
  deny /sys/{sysfs} wlkx,
  deny /sys/{{devices/virtual/powercap,firmware,kernel/security}}/** rwlkx,
}}
"
    )
}

/// A glob for the paths that differ from a prefix. AppArmor has no negation, and a denial has no exceptions.
fn all_but(prefix: &str) -> String {
    let differing: Vec<_> = prefix.char_indices().map(|(at, letter)| format!("{}[^{letter}]", &prefix[..at])).collect();
    format!("{{{}}}**", differing.join(","))
}

#[test]
fn without_a_parser_containers_run_with_a_warning_unless_the_profile_is_there() {
    let profiles = tempfile::NamedTempFile::new().unwrap();
    fs::write(&profiles, "docker-default (enforce)\nmesh-default-other (enforce)\n").unwrap();
    let (apparmor, default) = (AppArmor::open(profiles.path().to_owned(), || None), Privileges::default());
    assert_eq!(apparmor.profile(&default), None);
    assert!(apparmor.warning().unwrap().ends_with("profile: apparmor_parser is not installed"));
    fs::write(&profiles, "mesh-default (enforce)\n").unwrap();
    assert_eq!((apparmor.profile(&default), apparmor.warning()), (Some(PROFILE), None));
    assert_eq!(apparmor.profile(&Privileges { apparmor_disabled: true, ..default }), Some("unconfined"));
}
