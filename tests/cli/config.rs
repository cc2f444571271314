//! The configuration file of `meshd node`, and the output of `meshd pages` for packagers.

use std::path::Path;
use std::process::{Command, Output};

fn meshd(arguments: &[&str]) -> Output {
    Command::new(harness::program("meshd").unwrap()).args(arguments).output().unwrap()
}

#[test]
fn a_configuration_file_is_checked_before_a_daemon_needs_it() {
    let folder = tempfile::tempdir().unwrap();
    let written = meshd(&["pages", folder.path().to_str().unwrap()]);
    assert!(written.status.success(), "{written:?}");
    let files =
        ["man/meshd.8", "man/meshd-node.8", "man/meshctl-service-create.1", "bash/meshctl.bash", "zsh/_meshctl"];
    for file in files.into_iter().chain(["fish/meshd.fish"]) {
        assert!(std::fs::metadata(folder.path().join(file)).unwrap().len() > 100, "{file}");
    }
    let file = folder.path().join("meshd.toml");
    let validate = |file: &Path| meshd(&["node", "--config-file", file.to_str().unwrap(), "--validate"]);
    assert!(validate(&file).status.success());
    let text = std::fs::read_to_string(&file).unwrap();
    assert!(text.contains("\n#restart-grace = 60\n") && text.contains("\n#pin-dir = \"/sys/fs/bpf/mesh\"\n"), "{text}");
    std::fs::write(&file, text.replace("#restart-grace = 60", "restart-grase = 30")).unwrap();
    let refused = validate(&file);
    let said = String::from_utf8(refused.stderr).unwrap();
    let line = 1 + text.lines().position(|line| line == "#restart-grace = 60").unwrap();
    assert_eq!(
        said,
        format!("meshd: {}, line {line}: there is no restart-grase; is it restart-grace?\n", file.display())
    );
    assert_eq!(refused.status.code(), Some(1));
}

#[test]
fn options_with_which_no_daemon_would_start_are_not_valid() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("format"), "99\n").unwrap();
    let root = folder.path().display();
    for (options, named) in [
        (format!("--root {root}"), "written by a newer meshd (format 99"),
        (format!("--root {root}/format"), "not a directory"),
        (format!("--root {root}/new --oci-runtime rnuc"), "rnuc"),
    ] {
        let refused =
            meshd(&format!("node --config-file /dev/null --validate {options}").split(' ').collect::<Vec<_>>());
        assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains(named), "{refused:?}");
    }
}

#[test]
fn the_restart_grace_is_checked_alike_as_a_key_and_as_an_option() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let errors = |text: &str, flags: &[&str]| {
        std::fs::write(&file, text).unwrap();
        let command = ["node", "--config-file", file.path().to_str().unwrap(), "--print-socket"];
        String::from_utf8(meshd(&[&command[..], flags].concat()).stderr).unwrap()
    };
    assert_eq!(errors("restart-grace = 30", &["--restart-grace=5"]), "");
    for error in [errors("restart-grace = 999", &[]), errors("", &["--restart-grace=999"])] {
        assert!(error.contains("invalid value '999' for '--restart-grace <SECONDS>'"), "{error}");
    }
    assert!(errors("restart_grace = 1\nrestart-grace = 2", &[]).contains("is also set under another name"));
}
