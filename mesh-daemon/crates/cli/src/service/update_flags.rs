//! Adapts the options that `service update` shares with `service create`.

use clap::{Arg, Command};

/// Name and help of the list options.
const LISTS: [(&str, &str); 17] = [
    ("config-add", "Add or update a config file on a service"),
    ("constraint-add", "Add or update a placement constraint"),
    ("container-label-add", "Add or update a container label"),
    ("dns-add", "Add or update a custom DNS server"),
    ("dns-option-add", "Add or update a DNS option"),
    ("dns-search-add", "Add or update a custom DNS search domain"),
    ("env-add", "Add or update an environment variable"),
    ("generic-resource-add", "Add a Generic resource"),
    ("group-add", "Add an additional supplementary user group to the container"),
    ("label-add", "Add or update a service label"),
    ("mount-add", "Add or update a mount on a service"),
    ("network-add", "Add a network"),
    ("placement-pref-add", "Add a placement preference"),
    ("publish-add", "Add or update a published port"),
    ("secret-add", "Add or update a secret on a service"),
    ("sysctl-add", "Add or update a Sysctl option"),
    ("ulimit-add", "Add or update a ulimit option"),
];

/// The only arguments that have an effect on a rollback.
const WITH_ROLLBACK: [&str; 4] = ["service", "rollback", "detach", "quiet"];

pub(crate) fn adapt(update: Command) -> Command {
    let ids = update.get_arguments().map(Arg::get_id);
    let edits: Vec<_> = ids.filter(|id| !WITH_ROLLBACK.contains(&id.as_str())).cloned().collect();
    update.mut_args(rename).mut_arg("rollback", |rollback| rollback.conflicts_with_all(edits))
}

/// Shows `--env` as `--env-add`. The names of `service create` become hidden aliases.
fn rename(option: Arg) -> Arg {
    let mut lists = LISTS.into_iter().map(|(name, help)| (name.trim_end_matches("-add"), name, help));
    let Some((alias, name, help)) = lists.find(|(alias, ..)| option.get_long() == Some(*alias)) else { return option };
    let short = option.get_short();
    option.alias(None::<&str>).long(name).alias(alias).short(None::<char>).short_aliases(short).help(help)
}
