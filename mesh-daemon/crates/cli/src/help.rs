//! Gives the derived command tree the docker CLI's aliases and option order, and words shared options per command.

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

use super::payload;
use super::service::update_flags;

/// Command, argument ID and help, for arguments whose declaration several commands share.
const TEXTS: [(&str, &str, &str); 5] = [
    ("logs", "service", "Name or ID of a service, task or container"),
    ("ps", "quiet", "Only display container IDs"),
    ("image ls", "quiet", "Only show image IDs"),
    ("network ls", "quiet", "Only display network IDs"),
    ("swarm update", "autolock", "Change manager autolocking setting"),
];

/// Adapts the subcommands of the command at `parent`, recursively.
pub(super) fn adapt(command: Command, parent: &str) -> Command {
    command.mut_subcommands(|command| {
        let path = format!("{parent} {}", command.get_name());
        let path = path.trim_start();
        let command = match path.split_once(' ') {
            Some(("service", "update")) => update_flags::adapt(command),
            Some((_, "ls")) => command.visible_alias("list"),
            Some((_, "rm")) => command.visible_alias("remove"),
            None if path == "config" => command.mut_subcommands(payload::config_help),
            _ => command,
        };
        adapt(sort_options(command.mut_args(|argument| reword(argument, path))), path)
    })
}

fn reword(argument: Arg, path: &str) -> Arg {
    match TEXTS.into_iter().find(|(command, id, _)| *command == path && argument.get_id() == *id) {
        Some((.., help)) => argument.help(help),
        None => argument,
    }
}

/// Lists options by their long name; clap's own sorting prefers the short name.
fn sort_options(command: Command) -> Command {
    let names: Vec<_> = command.get_arguments().filter_map(Arg::get_long).map(str::to_owned).collect();
    command.mut_args(|option| {
        let rank = names.iter().filter(|name| Some(name.as_str()) < option.get_long()).count();
        option.display_order(rank)
    })
}

/// The options that follow the image of `service create`. The docker CLI gives those to the program, but scripts rely on meshctl's reading.
pub(super) fn options_after_image<'a>(command: &'a Command, matches: &ArgMatches) -> Vec<&'a str> {
    let create = ["service", "create"].iter().try_fold((command, matches), |(command, matches), name| {
        command.find_subcommand(name).zip(matches.subcommand_matches(name))
    });
    let Some((command, matches)) = create else { return Vec::new() };
    let is_late = |option: &&Arg| {
        let id = option.get_id().as_str();
        !option.is_global_set()
            && matches.value_source(id) == Some(ValueSource::CommandLine)
            && matches.indices_of(id).and_then(Iterator::max) > matches.index_of("image")
    };
    command.get_arguments().filter(is_late).filter_map(Arg::get_long).collect()
}

#[cfg(test)]
mod tests {
    fn command() -> clap::Command {
        crate::command::<crate::RemoteDiagnostics>()
    }

    fn parse(line: &str) -> Result<clap::ArgMatches, String> {
        command().try_get_matches_from(format!("meshctl {line}").split(' ')).map_err(|error| error.to_string())
    }

    #[test]
    fn help_has_the_names_and_words_of_its_command() {
        command().debug_assert();
        for (line, shown, absent) in [
            ("service update", "--env-add <ENV>", "--env <"),
            ("service update", "Add or update a secret on a service", "Specify secrets"),
            ("service create", "-e, --env <ENV>", "--env-add"),
            ("logs", "ID of a service, task or container", "service or task"),
            ("service logs", "ID of a service or task", "container"),
            ("config list", "List configs", "ecret"),
            ("config create", "Config labels", "ecret"),
            ("secret remove", "Secret names", "onfig"),
        ] {
            let help = parse(&format!("{line} --help")).unwrap_err();
            assert!(help.contains(shown) && !help.contains(absent), "{help}");
        }
    }

    #[test]
    fn options_after_the_image_are_found() {
        for (line, expected) in [
            ("service create redis -p 6379 ping", &["publish"][..]),
            ("service create -e A redis -e B", &["env"]),
            ("service create redis -q", &["quiet"]),
            ("-H unix:///a service create -d -p 80 redis cli -p 6379", &[]),
            ("service create redis -- -p 6379", &[]),
            ("service update web --force", &[]),
        ] {
            let mut command = command();
            let matches = command.try_get_matches_from_mut(format!("meshctl {line}").split(' ')).unwrap();
            assert_eq!(super::options_after_image(&command, &matches), expected, "{line}");
        }
    }

    #[test]
    fn a_rollback_takes_no_edits() {
        parse("service update --rollback -d -q -H unix:///a web").unwrap();
        for edit in ["--image=a", "--env-add=A", "--dns-rm=a", "--force"] {
            let error = parse(&format!("service update --rollback {edit} web")).unwrap_err();
            assert!(error.contains("'--rollback' cannot be used with"), "{error}");
        }
    }

    #[test]
    fn list_options_take_the_names_of_create_and_update() {
        for verb in ["create", "update"] {
            let matches = parse(&format!("service {verb} -e A --env B --env-add C web")).unwrap();
            let matches = matches.subcommand_matches("service").unwrap().subcommand_matches(verb).unwrap();
            assert_eq!(matches.get_many::<String>("env").unwrap().collect::<Vec<_>>(), ["A", "B", "C"]);
        }
    }
}
