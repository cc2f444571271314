//! Generates man pages and shell completions from the clap definitions.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context as _, Result};
use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;

/// The shells that completions are written for.
const SHELLS: [Shell; 3] = [Shell::Bash, Shell::Zsh, Shell::Fish];

/// Writes `man/PROGRAM[-COMMAND..].SECTION` and `SHELL/FILE` under `folder`, named as man and each shell expect.
///
/// # Errors
/// A file cannot be written.
pub fn write(folder: &Path, mut program: Command, section: &str) -> Result<()> {
    let name = program.get_name().to_owned();
    for shell in SHELLS {
        let dir = folder.join(shell.to_string());
        fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        clap_complete::generate_to(shell, &mut program, &name, &dir)
            .with_context(|| format!("write the completions for {shell} to {}", dir.display()))?;
    }
    let dir = folder.join("man");
    fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
    let mut program = program.disable_help_subcommand(true);
    program.build();
    write_pages(&dir, &program, section)
}

/// Writes the man pages of a command and its visible subcommands.
fn write_pages(folder: &Path, command: &Command, section: &str) -> Result<()> {
    let page = Man::new(command.clone()).section(section).manual("mesh");
    let path = folder.join(page.get_filename());
    let write = || page.render(&mut File::create(&path)?);
    write().with_context(|| format!("write {}", path.display()))?;
    command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set() && subcommand.get_name() != "help")
        .try_for_each(|subcommand| write_pages(folder, subcommand, section))
}

/// Prints the completion script of `program` for one shell.
pub(super) fn complete(mut program: Command, shell: Shell) {
    let name = program.get_name().to_owned();
    clap_complete::generate(shell, &mut program, name, &mut std::io::stdout());
}
