//! The labels that say which tasks may reach a service, and what they allow.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The label with the names and patterns of the sources, on a service or on a network.
pub const ALLOW_LABEL: &str = "mesh.allow-from";
/// The label with [`AUDIT`] or `enforce`.
pub const MODE_LABEL: &str = "mesh.allow-from-mode";
/// The mode in which a rule only counts.
pub const AUDIT: &str = "audit";
/// What precedes the name of a standalone container. No service has a colon in its name.
pub const CONTAINER_PREFIX: &str = "container:";
/// What flows call all that is no task.
pub const OUTSIDE_NAME: &str = "(outside)";
/// What they call an end that its node can no longer name.
pub const UNKNOWN_NAME: &str = "(unknown)";
/// What they call both ends of what a node had no room for.
pub const OTHERS_NAME: &str = "(others)";
/// The names and patterns of one label.
const MAX_SOURCES: usize = 256;
/// The characters of one.
const MAX_SOURCE_LEN: usize = 128;

type Labels = BTreeMap<String, String>;

/// The sources that may reach a destination, besides its own tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct AccessRule {
    /// Names, in which `*` stands for any characters. In lower case, as names are unique whatever their case.
    pub sources: BTreeSet<String>,
    /// Whether other sources are counted instead of denied.
    pub is_audit: bool,
}

impl AccessRule {
    /// The rule of a service in one network: its own, else the network's. A service may set the mode of the network's rule.
    #[must_use]
    pub fn in_network(service: &Labels, network: &Labels) -> Option<Self> {
        let owner = if service.contains_key(ALLOW_LABEL) { service } else { network };
        let sources = items(owner.get(ALLOW_LABEL)?).map(str::to_ascii_lowercase).collect();
        let mode = service.get(MODE_LABEL).or(owner.get(MODE_LABEL));
        Some(Self { sources, is_audit: mode.is_some_and(|mode| mode.trim().eq_ignore_ascii_case(AUDIT)) })
    }

    /// The rule at the published ports of a service in these networks: its own, else what any of their rules allows.
    /// One that only counts opens nothing beside one in force.
    pub fn at_ports<'a>(service: &Labels, networks: impl Iterator<Item = &'a Labels>) -> Option<Self> {
        let of_networks = || networks.filter_map(|network| Self::in_network(service, network)).reduce(Self::union);
        Self::in_network(service, &Labels::new()).or_else(of_networks)
    }

    fn union(mut self, mut other: Self) -> Self {
        if self.is_audit != other.is_audit {
            return if self.is_audit { other } else { self };
        }
        self.sources.append(&mut other.sources);
        self
    }

    /// Whether it names a service, or a container with [`CONTAINER_PREFIX`].
    #[must_use]
    pub fn allows(&self, name: &str) -> bool {
        self.sources.iter().any(|source| matches(source, name))
    }
}

impl fmt::Display for AccessRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sources = Vec::from_iter(self.sources.iter().map(String::as_str)).join(",");
        write!(f, "{ALLOW_LABEL}={sources}{}", if self.is_audit { " (audit)" } else { "" })
    }
}

/// Commas and white space both separate, so a list may span lines.
fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(|letter: char| letter == ',' || letter.is_whitespace()).filter(|item| !item.is_empty())
}

/// Whether a name matches a pattern in lower case.
#[must_use]
pub fn matches(pattern: &str, name: &str) -> bool {
    let same = |part: &str, text: &[u8]| part.as_bytes().eq_ignore_ascii_case(text);
    let Some((first, rest)) = pattern.split_once('*') else { return same(pattern, name.as_bytes()) };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some((head, name)) = name.as_bytes().split_at_checked(first.len()) else { return false };
    let Some((name, tail)) = name.len().checked_sub(last.len()).map(|at| name.split_at(at)) else { return false };
    let skip = |from: usize, part: &str| {
        name[from..].windows(part.len()).position(|text| same(part, text)).map(|at| from + at + part.len())
    };
    same(first, head)
        && same(last, tail)
        && middle.split('*').filter(|part| !part.is_empty()).try_fold(0, skip).is_some()
}

/// Whether a label is meant for a rule, however it is spelt.
#[must_use]
pub fn is_label(label: &str) -> bool {
    label.to_ascii_lowercase().starts_with("mesh.allow")
}

/// Checks both labels, and refuses a misspelt one: it would leave its service open.
///
/// # Errors
/// A sentence for the user.
pub fn check(labels: &Labels) -> Result<(), String> {
    if let Some(label) =
        labels.keys().filter(|label| is_label(label)).find(|label| ![ALLOW_LABEL, MODE_LABEL].contains(&label.as_str()))
    {
        return Err(format!("label {label:?} is invalid: the labels of rules are {ALLOW_LABEL} and {MODE_LABEL}"));
    }
    let is_mode = |mode: &&String| [AUDIT, "enforce"].iter().any(|known| mode.trim().eq_ignore_ascii_case(known));
    if let Some(mode) = labels.get(MODE_LABEL).filter(|mode| !is_mode(mode)) {
        return Err(format!("label {MODE_LABEL} must be one of enforce, {AUDIT}, not {mode:?}"));
    }
    let sources: Vec<_> = labels.get(ALLOW_LABEL).into_iter().flat_map(|list| items(list)).collect();
    if sources.len() > MAX_SOURCES {
        return Err(format!("label {ALLOW_LABEL} can name at most {MAX_SOURCES} sources: use patterns like shop_*"));
    }
    let is_valid = |source: &str| {
        let (name, signs) = source.strip_prefix(CONTAINER_PREFIX).map_or((source, "_-*"), |name| (name, "_-*."));
        (1..=MAX_SOURCE_LEN).contains(&name.len())
            && name.chars().all(|it| it.is_ascii_alphanumeric() || signs.contains(it))
    };
    sources.into_iter().find(|source| !is_valid(source)).map_or(Ok(()), |source| {
        Err(format!(
            "label {ALLOW_LABEL} must name services like shop_web or shop_*, or {CONTAINER_PREFIX}NAME, not {source:?}"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(list: Option<&str>, mode: Option<&str>) -> Labels {
        let pairs = [(ALLOW_LABEL, list), (MODE_LABEL, mode)].into_iter();
        pairs.filter_map(|(key, value)| Some((key.to_owned(), value?.to_owned()))).collect()
    }

    #[test]
    fn a_star_stands_for_any_characters() {
        for (pattern, name, expected) in [
            ("web", "Web", true),
            ("web", "web2", false),
            ("*", "container:a", true),
            ("shop_*", "shop_", true),
            ("shop_*", "container:shop_web", false),
            ("*_web", "shop_web", true),
            ("a*a", "a", false),
            ("a*b**c*d", "a-b-c-d", true),
            ("a*b*c*d", "a-c-b-d", false),
        ] {
            assert_eq!(matches(pattern, name), expected, "{pattern} {name}");
        }
    }

    #[test]
    fn a_service_overrides_its_network_and_inherits_no_audit_mode_for_its_own_rule() {
        let network = labels(Some("proxy"), Some("audit"));
        for (list, mode, expected) in [
            (None, None, "mesh.allow-from=proxy (audit)"),
            (None, Some("enforce"), "mesh.allow-from=proxy"),
            (Some(" B,\r\na, "), None, "mesh.allow-from=a,b"),
            (Some(""), None, "mesh.allow-from="),
        ] {
            assert_eq!(AccessRule::in_network(&labels(list, mode), &network).unwrap().to_string(), expected);
        }
        let (none, other) = (Labels::new(), labels(Some("shop_*"), None));
        assert_eq!(AccessRule::in_network(&labels(None, Some("audit")), &none), None);
        let at_ports = |networks: [&Labels; 3]| AccessRule::at_ports(&none, networks.into_iter()).unwrap().to_string();
        assert_eq!(at_ports([&labels(Some("proxy"), None), &none, &other]), "mesh.allow-from=proxy,shop_*");
        assert_eq!(at_ports([&network, &other, &network]), "mesh.allow-from=shop_*");
    }

    #[test]
    fn a_wrong_pattern_mode_or_label_is_refused_by_name() {
        for (labels, wrong) in [
            (labels(Some("a,shop_[ab]"), None), "\"shop_[ab]\""),
            (labels(Some("10.0.0.1"), None), "\"10.0.0.1\""),
            (labels(Some("container:"), None), "\"container:\""),
            (labels(Some(&"a,".repeat(257)), None), "at most 256"),
            (labels(None, Some("log")), "\"log\""),
            ([("mesh.allow_from".to_owned(), String::new())].into(), "\"mesh.allow_from\""),
        ] {
            assert!(check(&labels).unwrap_err().contains(wrong), "{wrong}");
        }
        assert_eq!(check(&labels(Some("a-1, shop_*\ncontainer:b.1"), Some("Audit"))), Ok(()));
    }
}
