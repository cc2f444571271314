//! Converts a profile in Docker's format to the runtime-spec's. Docker's adds `archMap`, and rules that depend on the
//! container's capabilities, the architecture or the kernel.

use serde::Deserialize;
use serde::de::Error as _;
use serde_json::{Map, Value, json};

use super::architecture;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Profile {
    arch_map: Option<Vec<AbiGroup>>,
    syscalls: Option<Vec<Rule>>,
    #[serde(flatten)]
    standard: Map<String, Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AbiGroup {
    architecture: String,
    sub_architectures: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct Rule {
    /// The older form of `names`.
    name: Option<String>,
    /// The rule applies if all of these hold,
    includes: Option<Conditions>,
    /// and none of these.
    excludes: Option<Conditions>,
    #[serde(flatten)]
    standard: Map<String, Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Conditions {
    caps: Option<Vec<String>>,
    arches: Option<Vec<String>>,
    min_kernel: Option<String>,
}

/// The filter for a container with these capabilities, on a kernel of this release.
pub(super) fn filter(profile: &str, capabilities: &[String], kernel: &str) -> serde_json::Result<Value> {
    let Profile { arch_map, syscalls, mut standard } = serde_json::from_str(profile)?;
    let is_native = |group: &AbiGroup| architecture().1.first() == Some(&group.architecture.as_str());
    if let Some(group) = arch_map.into_iter().flatten().find(is_native) {
        let abis: Vec<_> =
            [group.architecture].into_iter().chain(group.sub_architectures.unwrap_or_default()).collect();
        standard.insert("architectures".to_owned(), json!(abis));
    }
    let mut rules = Vec::new();
    for Rule { name, includes, excludes, mut standard } in syscalls.into_iter().flatten() {
        let results = |of: Option<Conditions>| of.map_or(Ok(Vec::new()), |of| of.evaluate(capabilities, kernel));
        if results(includes)?.contains(&false) || results(excludes)?.contains(&true) {
            continue;
        }
        if let Some(name) = name.filter(|name| !name.is_empty()) {
            standard.insert("names".to_owned(), json!([name]));
        }
        rules.push(standard);
    }
    standard.insert("syscalls".to_owned(), json!(rules));
    serde_json::to_value(serde_json::from_value::<oci_spec::runtime::LinuxSeccomp>(standard.into())?)
}

impl Conditions {
    /// Whether each condition holds. The architectures are one condition, and each capability is one.
    fn evaluate(self, capabilities: &[String], kernel: &str) -> serde_json::Result<Vec<bool>> {
        let mut results: Vec<_> = self.caps.iter().flatten().map(|name| capabilities.contains(name)).collect();
        let arches = self.arches.filter(|arches| !arches.is_empty());
        results.extend(arches.map(|arches| arches.iter().any(|name| name == architecture().0)));
        if let Some(least) = self.min_kernel.filter(|least| !least.is_empty()) {
            let invalid = || serde_json::Error::custom(format!("minKernel \"{least}\" is not MAJOR.MINOR"));
            results.push(version(kernel) >= Some(version(&least).ok_or_else(invalid)?));
        }
        Ok(results)
    }
}

/// The first two numbers of a kernel release.
fn version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|letter: char| !letter.is_ascii_digit()).map(|number| number.parse().ok());
    numbers.next()?.zip(numbers.next()?)
}

#[test]
fn a_rule_applies_only_under_its_conditions() {
    let (arch, abis) = architecture();
    let capabilities = ["CAP_KILL".to_owned()];
    for (kind, conditions, applies) in [
        ("includes", json!({}), true),
        ("includes", json!({"caps": ["CAP_KILL"], "arches": ["s390", arch], "minKernel": "5.9"}), true),
        ("includes", json!({"caps": ["CAP_KILL", "CAP_SYS_ADMIN"]}), false),
        ("includes", json!({"arches": ["s390"]}), false),
        ("includes", json!({"minKernel": "6.1"}), false),
        ("excludes", json!({"caps": ["CAP_KILL", "CAP_SYS_ADMIN"]}), false),
        ("excludes", json!({"arches": [arch]}), false),
        ("excludes", json!({"caps": ["CAP_SYS_ADMIN"], "minKernel": "5.16"}), true),
    ] {
        let profile = json!({
            "defaultAction": "SCMP_ACT_ERRNO",
            "archMap": [{"architecture": "SCMP_ARCH_S390X"}, {"architecture": abis[0], "subArchitectures": abis[1..]}],
            "syscalls": [{"name": "mount", "action": "SCMP_ACT_ALLOW", kind: conditions}],
        });
        let made = filter(&profile.to_string(), &capabilities, "5.15.0-generic").unwrap();
        assert_eq!(made["syscalls"][0]["names"] == json!(["mount"]), applies, "{kind} {conditions}");
        assert_eq!(made["architectures"], json!(abis));
    }
}
