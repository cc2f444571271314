//! Conversions of container spec fields, shared by service options and Compose files.

/// Converts `NAME:ADDRESS` or `NAME=ADDRESS` to the /etc/hosts form `ADDRESS NAME`.
pub(super) fn address_first(host: &str) -> Option<String> {
    let (name, address) = host.split_once([':', '='])?;
    let address = address.trim_matches(['[', ']']);
    Some(format!("{address} {name}"))
}

/// Normalises and sorts capabilities. A capability in both lists is added, not dropped.
pub(super) fn capabilities(add: &[String], drop: &[String]) -> (Vec<String>, Vec<String>) {
    const ALL: &str = "ALL";
    let named = |names: &[String]| {
        let spelled = names.iter().map(|name| {
            let name = name.trim().to_uppercase();
            if name == ALL || name == "RESET" || name.starts_with("CAP_") { name } else { format!("CAP_{name}") }
        });
        let mut names: Vec<_> = spelled.filter(|name| name != "RESET").collect();
        names.sort();
        names.dedup();
        if names.iter().any(|name| name == ALL) { vec![ALL.to_owned()] } else { names }
    };
    let (add, mut drop) = (named(add), named(drop));
    drop.retain(|name| !add.contains(name));
    (add, drop)
}
