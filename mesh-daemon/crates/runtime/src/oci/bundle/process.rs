//! The process of a container: its command, environment and user.

use mesh_images::ImageConfig;
use mesh_model::container::ContainerSpec;
use serde_json::{Value, json};

use crate::{Exec, RuntimeError};

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The command line. As in Docker, the spec overrides the image.
pub(in crate::oci) fn command(spec: &ContainerSpec, image: &ImageConfig) -> Result<Vec<String>, RuntimeError> {
    let entrypoint = image.entrypoint.as_deref().unwrap_or_default();
    let default = image.cmd.as_deref().unwrap_or_default();
    let (program, arguments) = match (spec.command.is_empty(), spec.args.is_empty()) {
        // One empty word clears the entrypoint.
        (false, _) if spec.command == [""] => (&spec.command[1..], spec.args.as_slice()),
        // Overriding the entrypoint also discards the image's `Cmd`.
        (false, _) => (spec.command.as_slice(), spec.args.as_slice()),
        (true, false) => (entrypoint, spec.args.as_slice()),
        (true, true) => (entrypoint, default),
    };
    let command: Vec<String> = program.iter().chain(arguments).cloned().collect();
    match command.first() {
        Some(first) if !first.is_empty() => Ok(command),
        _ => Err(RuntimeError::spec("Command", format!("no command specified, and image \"{}\" has none", spec.image))),
    }
}

/// The environment, without duplicates. A bare `NAME` unsets a variable of the image.
pub(in crate::oci) fn environment(
    spec: &ContainerSpec,
    image: &ImageConfig,
    home: Option<&str>,
    hostname: &str,
) -> Vec<String> {
    let mut list = vec![format!("PATH={PATH}"), format!("HOSTNAME={hostname}")];
    if spec.tty {
        list.push("TERM=xterm".to_owned());
    }
    for entry in image.env.iter().flatten() {
        set(&mut list, entry);
    }
    // A bare name unsets no value of the spec.
    let (values, names): (Vec<_>, Vec<_>) = spec.env.iter().partition(|entry| entry.contains('='));
    for entry in names.into_iter().chain(values) {
        set(&mut list, entry);
    }
    if let Some(home) = home.filter(|_| !has_home(&list)) {
        list.push(format!("HOME={home}"));
    }
    list
}

fn has_home(list: &[String]) -> bool {
    list.iter().any(|entry| entry.starts_with("HOME="))
}

fn set(list: &mut Vec<String>, entry: &str) {
    let (name, value) = match entry.split_once('=') {
        Some((name, _)) => (name, Some(entry)),
        None => (entry, None),
    };
    let same = |other: &String| other.split_once('=').map(|(name, _)| name) == Some(name);
    match (list.iter().position(same), value) {
        (Some(at), Some(value)) => value.clone_into(&mut list[at]),
        (Some(at), None) => drop(list.remove(at)),
        (None, Some(value)) => list.push(value.to_owned()),
        (None, None) => {}
    }
}

/// The user and groups of a process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::oci) struct Identity {
    pub(in crate::oci) uid: u32,
    pub(in crate::oci) gid: u32,
    pub(in crate::oci) groups: Vec<u32>,
    pub(in crate::oci) home: String,
}

impl Identity {
    pub(super) fn json(&self) -> Value {
        // With the primary group among them, a set-group-ID program cannot drop it (CVE-2022-36109).
        let others = self.groups.iter().filter(|group| **group != self.gid);
        let groups: Vec<_> = std::iter::once(&self.gid).chain(others).collect();
        json!({ "uid": self.uid, "gid": self.gid, "additionalGids": groups })
    }
}

/// Users and groups of an image: its /etc/passwd and /etc/group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Accounts {
    users: Vec<User>,
    groups: Vec<Group>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct User {
    name: String,
    uid: u32,
    gid: u32,
    home: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Group {
    name: String,
    gid: u32,
    members: Vec<String>,
}

impl Accounts {
    /// Parses both files, skipping malformed lines.
    pub(crate) fn parse(passwd: &str, group: &str) -> Self {
        let user = |line: &str| {
            let mut fields = line.split(':');
            let (name, _, uid, gid) = (fields.next()?, fields.next()?, fields.next()?, fields.next()?);
            let home = fields.nth(1).unwrap_or_default().to_owned();
            Some(User { name: name.to_owned(), uid: uid.parse().ok()?, gid: gid.parse().ok()?, home })
        };
        let group_of = |line: &str| {
            let mut fields = line.split(':');
            let (name, _, gid) = (fields.next()?, fields.next()?, fields.next()?);
            let members = fields.next().unwrap_or_default().split(',').map(|name| name.trim().to_owned());
            Some(Group { name: name.to_owned(), gid: gid.parse().ok()?, members: members.collect() })
        };
        Self { users: passwd.lines().filter_map(user).collect(), groups: group.lines().filter_map(group_of).collect() }
    }

    /// Resolves `user[:group]` and supplementary groups, by name or number.
    pub(in crate::oci) fn identity(&self, wanted: &str, further: &[String]) -> Result<Identity, RuntimeError> {
        let (name, group) = match wanted.split_once(':') {
            Some((name, group)) => (name, Some(group).filter(|group| !group.is_empty())),
            None => (wanted, None),
        };
        let name = if name.is_empty() { "0" } else { name };
        let user = self.user(name);
        let uid = user.map(|user| user.uid).or_else(|| name.parse().ok());
        let uid = uid.ok_or_else(|| RuntimeError::spec("User", format!("the image has no user \"{name}\"")))?;
        let gid = match group {
            Some(group) => self.group(group)?,
            None => user.map_or(0, |user| user.gid),
        };
        // As in Docker, an explicit group disables the memberships in /etc/group.
        let is_member =
            |group: &&Group| user.is_some_and(|user| group.members.contains(&user.name)) && group.gid != gid;
        let mut groups: Vec<u32> = match group {
            Some(_) => Vec::new(),
            None => self.groups.iter().filter(is_member).map(|group| group.gid).collect(),
        };
        for group in further {
            groups.push(self.group(group)?);
        }
        groups.sort_unstable();
        groups.dedup();
        let home = user.map(|user| user.home.clone()).filter(|home| !home.is_empty());
        Ok(Identity { uid, gid, groups, home: home.unwrap_or_else(|| "/".to_owned()) })
    }

    /// Resolves the owner of a secret or config file.
    pub(in crate::oci) fn owner(&self, uid: &str, gid: &str) -> Result<(u32, u32), RuntimeError> {
        let or_root = |text: &str| if text.is_empty() { "0".to_owned() } else { text.to_owned() };
        let uid = self.identity(&or_root(uid), &[])?.uid;
        Ok((uid, self.group(&or_root(gid))?))
    }

    fn user(&self, name: &str) -> Option<&User> {
        let number = name.parse().ok();
        self.users.iter().find(|user| user.name == name || Some(user.uid) == number)
    }

    fn group(&self, name: &str) -> Result<u32, RuntimeError> {
        let known = self.groups.iter().find(|group| group.name == name).map(|group| group.gid);
        let missing = || RuntimeError::spec("User", format!("the image has no group \"{name}\""));
        known.or_else(|| name.parse().ok()).ok_or_else(missing)
    }
}

/// The process spec of an exec: the container's `process` with the exec's overrides. As in Docker, another user also gets the
/// added groups of the container's `spec`, and the variables of that spec win over the defaults.
pub(in crate::oci) fn exec_process(
    process: &Value,
    exec: &Exec,
    accounts: &Accounts,
    spec: &ContainerSpec,
) -> Result<Value, RuntimeError> {
    if exec.command.first().is_none_or(String::is_empty) {
        return Err(RuntimeError::spec("Cmd", "no command specified"));
    }
    let mut process = process.clone();
    process["args"] = json!(exec.command);
    process["terminal"] = json!(exec.tty.is_some());
    let mut env: Vec<String> = serde_json::from_value(process["env"].take()).unwrap_or_default();
    let is_default = |name: &str| !spec.env.iter().any(|own| own.split_once('=').is_some_and(|(own, _)| own == name));
    if is_default("TERM") {
        set(&mut env, if exec.tty.is_some() { "TERM=xterm" } else { "TERM" });
    }
    if !exec.user.is_empty() {
        let identity = accounts.identity(&exec.user, &spec.groups)?;
        if is_default("HOME") && has_home(&env) {
            set(&mut env, &format!("HOME={}", identity.home));
        }
        process["user"] = identity.json();
        let bounding: Vec<String> =
            serde_json::from_value(process["capabilities"]["bounding"].clone()).unwrap_or_default();
        process["capabilities"] = super::capabilities::json(&bounding, identity.uid);
    }
    for entry in &exec.env {
        set(&mut env, entry);
    }
    process["env"] = json!(env);
    if !exec.dir.is_empty() {
        process["cwd"] = json!(exec.dir);
    }
    Ok(process)
}
