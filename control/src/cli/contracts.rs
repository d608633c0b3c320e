//! `heddle schema`, `completions` and `man`: generated descriptions of heddle's interfaces.

use std::path::{Path, PathBuf};

use clap::{CommandFactory, Subcommand, ValueEnum};
use clap_complete::Shell;
use serde_json::Value;

use super::args::Arguments;
use super::{Failure, print, print_json};

#[derive(Debug, Subcommand)]
pub(super) enum Contract {
    /// Print the schema of the configuration file, the API or `doctor --json`.
    Schema {
        /// The schema to print.
        of: Schema,
    },
    /// Print a shell completion script.
    ///
    /// For bash, install it as /usr/share/bash-completion/completions/heddle.
    Completions {
        /// The shell.
        shell: Shell,
    },
    /// Write the man pages to a directory: one per command, and heddle.toml(5).
    Man {
        /// The output directory; created if missing.
        directory: PathBuf,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum Schema {
    /// The configuration file, as a JSON Schema. Editors validate a file whose first line is
    /// `#:schema PATH`.
    Config,
    /// The API, as an OpenAPI document.
    Api,
    /// The output of `heddle doctor --json`, as a JSON Schema.
    Doctor,
}

pub(super) fn run(contract: &Contract) -> Result<(), Failure> {
    match contract {
        Contract::Schema { of } => print_json(&of.document()),
        Contract::Completions { shell } => print(String::from_utf8_lossy(&completions(*shell))),
        Contract::Man { directory } => {
            write_man_pages(directory).map_err(|error| Failure::of_file(directory, error))
        }
    }
}

impl Schema {
    pub(super) fn document(self) -> Value {
        match self {
            Self::Config => config::json_schema(),
            Self::Api => api::openapi(),
            Self::Doctor => doctor::Report::schema().into(),
        }
    }
}

pub(super) fn completions(shell: Shell) -> Vec<u8> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "heddle", &mut script);
    script
}

/// The file name and the text of each manual page.
pub(super) fn man_pages() -> std::io::Result<Vec<(String, Vec<u8>)>> {
    let mut root = Arguments::command().disable_help_subcommand(true);
    root.build();
    let mut pages = vec![("heddle.toml.5".to_owned(), config::manual_page().into_bytes())];
    let mut commands = vec![&root];
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands().filter(|command| !command.is_hide_set()));
        let page = clap_mangen::Man::new(command.clone());
        let mut text = Vec::new();
        page.render(&mut text)?;
        pages.push((page.get_filename(), text));
    }
    Ok(pages)
}

fn write_man_pages(directory: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(directory)?;
    man_pages()?.into_iter().try_for_each(|(name, text)| std::fs::write(directory.join(name), text))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a change, the failure message gives the command that regenerates the file.
    #[test]
    fn checked_in_schemas_match_the_generated_ones() {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/contracts");
        for (of, argument, file) in [
            (Schema::Config, "config", "heddle.schema.json"),
            (Schema::Api, "api", "openapi.json"),
            (Schema::Doctor, "doctor", "doctor.schema.json"),
        ] {
            let stored_schema = std::fs::read_to_string(format!("{directory}/{file}")).unwrap();
            let fresh_schema = format!("{:#}", of.document());
            let command = format!("cargo run -- schema {argument} > control/contracts/{file}");
            assert!(fresh_schema.trim_end() == stored_schema.trim_end(), "run `{command}`");
        }
    }

    #[test]
    fn man_pages_cover_commands_and_configuration_keys() {
        let directory = tempfile::tempdir().unwrap();
        write_man_pages(directory.path()).unwrap();
        for page in ["heddle.1", "heddle-run.1", "heddle-network-create.1", "heddle.toml.5"] {
            let text = std::fs::read_to_string(directory.path().join(page)).unwrap();
            assert!(text.contains(".SH NAME"), "{page}");
        }
        let page = config::manual_page();
        for key in ["unknown_neighbor", "fingerprint", "rotate", "least_connections"] {
            assert!(page.contains(key), "{key}");
        }
    }
}
