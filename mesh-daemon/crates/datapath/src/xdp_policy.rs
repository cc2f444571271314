//! The operator's choice of hooks: the values of `--xdp`.

use std::str::FromStr;

use clap::ValueEnum;

/// Whether an interface gets the XDP program.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum XdpMode {
    /// If the host's own traffic loses nothing by it.
    #[default]
    Auto,
    /// If the driver can run it.
    #[value(alias = "true")]
    On,
    /// Never.
    #[value(alias = "false")]
    Off,
}

/// `MODE` for all interfaces, or `INTERFACE=MODE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct XdpRule {
    interface: Option<String>,
    mode: XdpMode,
}

impl FromStr for XdpRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (interface, mode) = text.rsplit_once('=').map_or((None, text), |(name, mode)| (Some(name.trim()), mode));
        // A pattern would match nothing, and the kernel has no longer names.
        let is_name = |name: &str| (1..nix::libc::IFNAMSIZ).contains(&name.len()) && !name.contains(['*', '=', ' ']);
        match XdpMode::from_str(mode.trim(), true) {
            Ok(mode) if interface.is_none_or(is_name) => Ok(Self { interface: interface.map(str::to_owned), mode }),
            _ => Err("expected auto, on, off or INTERFACE=MODE, such as eth0=on".to_owned()),
        }
    }
}

/// The mode of an interface: that of the last rule that names it, or else of the last that names none.
pub(super) fn mode_of(rules: &[XdpRule], interface: &str) -> Option<XdpMode> {
    let last = |name| rules.iter().rfind(|rule| rule.interface.as_deref() == name);
    last(Some(interface)).or_else(|| last(None)).map(|rule| rule.mode)
}

/// The interfaces that the rules name.
pub fn named_interfaces(rules: &[XdpRule]) -> impl Iterator<Item = &str> {
    rules.iter().filter_map(|rule| rule.interface.as_deref())
}
