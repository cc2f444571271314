//! Selects the HTTP proxy of a request from the environment. `NO_PROXY` has the syntax of Go, as for dockerd.

use std::net::IpAddr;

use mesh_base::cidr::Cidr;
use reqwest::{Proxy, Url};

/// The proxies of this process.
pub(super) fn from_environment() -> Proxy {
    Proxy::custom(|url| select(url, |name| std::env::var(name).ok()))
}

fn select(url: &Url, environment: impl Fn(&str) -> Option<String>) -> Option<String> {
    let variable = |name: &str| {
        [name.to_uppercase(), name.to_owned()]
            .iter()
            .filter_map(|name| environment(name))
            .find(|value| !value.is_empty())
    };
    let host = url.host_str()?.trim_matches(['[', ']']);
    let port = url.port_or_known_default()?;
    let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    let exceptions = variable("no_proxy").unwrap_or_default().to_lowercase();
    if is_loopback || exceptions.split(',').any(|entry| covers(entry.trim(), host, port)) {
        return None;
    }
    variable(&format!("{}_proxy", url.scheme())).or_else(|| variable("all_proxy"))
}

/// Whether an entry of `NO_PROXY` covers a destination.
fn covers(entry: &str, host: &str, port: u16) -> bool {
    let (pattern, only_port) = match entry.rsplit_once(':') {
        // The last group of an IPv6 address is no port.
        Some((pattern, number)) if !pattern.contains(':') || pattern.ends_with(']') => (pattern, Some(number)),
        _ => (entry, None),
    };
    if only_port.is_some_and(|number| number.parse() != Ok(port)) {
        return false;
    }
    if let Ok(address) = host.parse::<IpAddr>() {
        let range = Cidr::or_host(pattern.trim_matches(['[', ']']));
        return entry == "*" || range.is_some_and(|range| range.contains(address));
    }
    let is_below = |domain: &str| host.strip_suffix(domain).is_some_and(|rest| rest.ends_with('.'));
    let domain = pattern.trim_start_matches('.');
    entry == "*"
        || pattern.strip_prefix("*.").is_some_and(is_below)
        || host == domain
        || (!domain.is_empty() && is_below(domain))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy(url: &str, variables: &[(&str, &str)]) -> Option<String> {
        let find = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
        select(&url.parse().unwrap(), find)
    }

    #[test]
    fn no_proxy_takes_domains_wildcards_ports_and_ranges() {
        for (no_proxy, direct, proxied) in [
            ("a.test", &["a.test", "r.a.test:5000"][..], &["ba.test", "a.test.org"][..]),
            (" b.test , .A.test", &["a.test", "r.a.test"], &["ba.test"]),
            ("*.a.test", &["r.a.test", "x.r.a.test:5000"], &["a.test", "ba.test"]),
            ("a.test:5000,*.b.test:443", &["a.test:5000", "r.b.test"], &["a.test", "r.b.test:5000"]),
            ("192.0.2.1:5000,198.51.100.0/24", &["192.0.2.1:5000", "198.51.100.9:1"], &["192.0.2.1", "a.test"]),
            ("fd00::1,[fd00::2]:5000,fd01::/64", &["[fd00::1]", "[fd00::2]:5000", "[fd01::9]"], &["[fd00::2]"]),
            ("*", &["a.test", "192.0.2.1"], &[]),
            (",.,:443,a.test:x", &["localhost:5000", "127.0.0.2", "[::1]"], &["a.test", "a.test."]),
        ] {
            for host in direct.iter().chain(proxied) {
                let found = proxy(&format!("https://{host}"), &[("NO_PROXY", no_proxy), ("HTTPS_PROXY", "p")]);
                assert_eq!(found.is_none(), direct.contains(host), "{no_proxy}: {host}");
            }
        }
    }

    #[test]
    fn the_scheme_selects_the_variable() {
        let variables = [("HTTPS_PROXY", ""), ("https_proxy", "secure"), ("ALL_PROXY", "any")];
        assert_eq!(proxy("https://a.test", &variables).unwrap(), "secure");
        assert_eq!(proxy("http://a.test", &variables).unwrap(), "any");
        assert_eq!(proxy("http://a.test", &variables[..2]), None);
    }
}
