//! Hides the passwords of a container's spec in the errors that quote it.

use std::collections::BTreeSet;

use mesh_base::passwords;

use super::container::ContainerSpec;

impl ContainerSpec {
    /// A message without the passwords that the spec has in its variables, commands and options of volumes.
    #[must_use]
    pub fn hide_passwords(&self, message: &str) -> String {
        let variables = self.env.iter().filter_map(|entry| entry.split_once('='));
        let options = self.mounts.iter().flat_map(|mount| &mount.volume).flat_map(|volume| &volume.driver_options);
        let named = variables.chain(options.map(|(name, value)| (name.as_str(), value.as_str())));
        let mut known = BTreeSet::from_iter(named.flat_map(|(name, value)| passwords::found_in(name, value)));
        let check = self.healthcheck.iter().map(|check| check.test.join(" "));
        for command in check.chain([[&self.command[..], &self.args].concat().join(" ")]) {
            known.extend(passwords::found_in("", &command).into_iter().chain(passwords::suspects_in(&command)));
        }
        known.retain(|value| passwords::is_distinct(value) && !self.image.contains(value.as_str()));
        passwords::hide(&known, message)
    }
}

#[test]
fn an_error_loses_the_passwords_of_its_spec_and_nothing_else() {
    use serde_json::json;
    for spec in [
        json!({"command": ["redis-server --requirepass hunter2"]}),
        json!({"args": ["mysql", "-phunter2"]}),
        json!({"healthcheck": {"test": ["CMD-SHELL", "redis-cli -a 'hunter2' ping"]}}),
        json!({"env": ["DB_PASSWORD=hunter2", "AUTH_METHOD=postgres", "MODE=found"], "image": "postgres:17"}),
        json!({"env": ["URL=pg://me:hunter2@db"]}),
        json!({"mounts": [{"volume": {"driver_options": {"o": "user=me,password=hunter2"}}}]}),
    ] {
        let container: ContainerSpec = serde_json::from_value(spec.clone()).unwrap();
        let hidden = container.hide_passwords("exec: \"postgres hunter2\": not found");
        assert_eq!(hidden, "exec: \"postgres (hidden)\": not found", "{spec}");
    }
}
