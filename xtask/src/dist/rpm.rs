//! The `.rpm`: its files are those of a tree, its scripts and what it depends on stand in the manifest.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::command;

/// Where zsh looks for completions of packages: on Debian, and on the distributions that have `.rpm`s.
const ZSH: [&str; 2] = ["zsh/vendor-completions", "zsh/site-functions"];

/// Packs `tree` for machines that `target` is compiled for.
pub(super) fn make(target: &str, tree: &Path, into: &Path) -> Result<()> {
    let mut assets = String::from("assets = [\n");
    list(tree, tree, &mut assets)?;
    assets.push_str("]\n");
    let mut rpm = command::cargo();
    rpm.args(["generate-rpm", "--package", "mesh-daemon", "--target", target, "--auto-req", "disabled"]);
    let metadata = tree.with_extension("toml");
    fs::write(&metadata, assets).with_context(|| format!("write {}", metadata.display()))?;
    command::run(rpm.arg("--metadata-overwrite").arg(&metadata).arg("--output").arg(into))?;
    fs::remove_file(&metadata).with_context(|| format!("remove {}", metadata.display()))
}

/// Adds the files in `folder` as cargo-generate-rpm assets.
fn list(tree: &Path, folder: &Path, assets: &mut String) -> Result<()> {
    let entries = fs::read_dir(folder).with_context(|| format!("look into {}", folder.display()))?;
    let mut entries: Vec<_> = entries.flatten().collect();
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let path = entry.path();
        let data = entry.metadata().with_context(|| format!("look at {}", path.display()))?;
        if data.is_dir() {
            list(tree, &path, assets)?;
            continue;
        }
        let at = path.strip_prefix(tree).context("a file outside its tree")?.display().to_string();
        let kept = if at.starts_with("etc/") { ", config = \"noreplace\"" } else { "" };
        let mode = data.permissions().mode() & 0o777;
        let at = at.replace(ZSH[0], ZSH[1]);
        writeln!(assets, "{{ source = {path:?}, dest = \"/{at}\", mode = \"{mode:o}\"{kept} }},")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    #[test]
    fn files_of_a_tree_are_listed_with_their_modes_and_configuration_is_kept() {
        let tree = std::env::temp_dir().join(format!("mesh-xtask-rpm-{}", std::process::id()));
        for file in ["usr/share/zsh/vendor-completions/_a", "etc/mesh/a.toml"] {
            let path = tree.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        let mut assets = String::new();
        super::list(&tree, &tree, &mut assets).unwrap();
        crate::folder::remove(&tree).unwrap();
        let lines: Vec<_> = assets.lines().map(|line| line.split_once("dest").unwrap().1).collect();
        assert!(
            lines[0].starts_with(" = \"/etc/mesh/a.toml\", mode = \"6") && lines[0].contains("noreplace"),
            "{assets}"
        );
        assert!(lines[1].starts_with(" = \"/usr/share/zsh/site-functions/_a\"") && !lines[1].contains("noreplace"));
    }
}
