//! Generates Compose projects from a seed: services that extend and include each other, with variables in their values.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

/// The forms of each key of a service. `VALUE` stands for a generated text, and `N` for a digit.
const KEYS: &[(&str, &[&str])] = &[
    ("environment", &["{A: 'VALUE', BN: N}", "['A=VALUE', 'CN=VALUE', OUTER]", "{A: null, D: true}"]),
    ("env_file", &["one.env", "[two.env, one.env]", "[{path: absent.env, required: false}]"]),
    ("command", &["'run VALUE'", "[run, 'VALUE']"]),
    ("entrypoint", &["/startN", "[sh, -c]"]),
    ("labels", &["{a: 'VALUE', bN: N}", "['a=VALUE', c]"]),
    ("user", &["'N'", "uN"]),
    ("volumes", &["['data:/dN']", "['./dN:/d1:ro', 'data:/d2']", "[{type: tmpfs, target: /dN}]"]),
    ("networks", &["[back]", "{back: {aliases: [aN]}, default: }"]),
    ("secrets", &["[one]", "[{source: two, target: tN}]", "[{source: one, target: t1}, {source: one, target: t0}]"]),
    ("configs", &["[{source: text, target: /cN}]", "[text]"]),
    ("cap_add", &["[NET_ADMIN]", "[SYS_TIME, NET_ADMIN]"]),
    ("dns", &["192.0.2.N", "[192.0.2.1, 192.0.2.9]"]),
    ("extra_hosts", &["['hN:192.0.2.1']", "{h1: 192.0.2.N}"]),
    ("sysctls", &["{net.core.somaxconn: 10N}", "[net.ipv4.tcp_syncookies=1]"]),
    ("ulimits", &["{nofile: 10N}", "{nofile: {soft: 1N, hard: 99}, nproc: 5N}"]),
    ("tmpfs", &["/tN", "[/t1, /t9]"]),
    ("healthcheck", &["{test: 'check VALUE', interval: Ns}", "{test: [CMD, check], retries: N}", "{timeout: Ns}"]),
    ("logging", &["{driver: json-file, options: {max-file: 'N', max-size: 1m}}", "{driver: local}"]),
    (
        "deploy",
        &[
            "{replicas: N, labels: [d=N]}",
            "{resources: {limits: {memory: 6Nm}}}",
            "{placement: {constraints: [node.labels.a!=N]}}",
        ],
    ),
];

/// The forms in which a file declares the network and the volume.
const NETWORKS: &[&str] =
    &["", "{internal: true}", "{labels: {nN: x}}", "{attachable: true, driver_opts: {oN: x}}", "{name: netN}"];
const VOLUMES: &[&str] =
    &["", "{name: volumeN}", "{labels: {vN: x}}", "{driver_opts: {type: tmpfs, device: tmpfs, o: size=Nm}}"];

/// The files of a project, by their names. `OUTER` and `EMPTY` are set in its environment.
pub(super) fn files(seed: u64) -> [(&'static str, String); 6] {
    let mut generator = Generator { random: StdRng::seed_from_u64(seed), keys: BTreeMap::new() };
    let base = generator.services("b");
    let payloads = "secrets: {one: {file: one.env}, two: {file: two.env}}\nconfigs: {text: {file: one.env}}\n";
    let included = generator.declarations() + payloads + &generator.services("i");
    let main = "include: [included.yml]\n".to_owned() + &generator.declarations() + &generator.services("m");
    let (one, two) = ("A=one\nE=a b=c\n# F=1\n".to_owned(), "\nA=two\nG=\n".to_owned());
    let dotenv = "UNUSED=1\nOUTER=other\n".to_owned();
    [
        ("compose.yml", main),
        ("included.yml", included),
        ("base.yml", base),
        ("one.env", one),
        ("two.env", two),
        (".env", dotenv),
    ]
}

/// A chain of services sets these keys at most twice. Compose drops an item that repeats one of an ancestor, also if a service between
/// them has overridden it, whereas mesh takes what the service says.
const SET_TWICE: [&str; 2] = ["environment", "volumes"];

struct Generator {
    random: StdRng,
    /// The keys of each service and of those that it extends.
    keys: BTreeMap<String, Vec<&'static str>>,
}

impl Generator {
    fn pick(&mut self, forms: &[&str]) -> String {
        let (form, digit) = (forms.choose(&mut self.random).unwrap(), self.random.random_range(1..4).to_string());
        let value = self.value(2);
        form.replace("NET_ADMIN", "\0").replace('N', &digit).replace('\0', "NET_ADMIN").replace("VALUE", &value)
    }

    /// A text whose variables nest up to this depth.
    fn value(&mut self, depth: u8) -> String {
        let name = *["OUTER", "EMPTY", "UNSET"].choose(&mut self.random).unwrap();
        match self.random.random_range(0..if depth == 0 { 4 } else { 8 }) {
            0 => "x".to_owned(),
            1 => "a$$b".to_owned(),
            2 => format!("${name}."),
            3 => format!("${{{name}}}y"),
            _ => {
                format!(
                    "z${{{name}{}{}}}",
                    [":-", "-", ":+", "+"].choose(&mut self.random).unwrap(),
                    self.value(depth - 1)
                )
            }
        }
    }

    fn declarations(&mut self) -> String {
        format!("networks: {{back: {}}}\nvolumes: {{data: {}}}\n", self.pick(NETWORKS), self.pick(VOLUMES))
    }

    /// Each may extend the one before it, or one of `base.yml`.
    fn services(&mut self, prefix: &str) -> String {
        let mut text = "services:\n".to_owned();
        for number in 0..5 {
            text += &format!("  {prefix}{number}:\n    image: web\n");
            let parent = match self.random.random_range(0..4) {
                0 | 1 if number > 0 => Some((format!("{prefix}{}", number - 1), "")),
                2 if prefix != "b" => Some((format!("b{number}"), "file: base.yml, ")),
                _ => None,
            };
            let mut keys = Vec::new();
            if let Some((parent, file)) = parent {
                text += &format!("    extends: {{{file}service: {parent}}}\n");
                keys.clone_from(&self.keys[&parent]);
            }
            for (key, forms) in KEYS {
                let is_spent = SET_TWICE.contains(key) && keys.iter().filter(|other| *other == key).count() == 2;
                if self.random.random_bool(0.3) && !is_spent {
                    text += &format!("    {key}: {}\n", self.pick(forms));
                    keys.push(key);
                }
            }
            self.keys.insert(format!("{prefix}{number}"), keys);
        }
        text
    }
}
