//! The files of the package, at the paths that `heddle setup` gives them.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use clap_complete::Shell;

use crate::cli::Failure;
use crate::cli::contracts::{self, Schema};

pub(super) const PROGRAM: &str = "/usr/local/bin/heddle";
pub(super) const PACKAGED_PROGRAM: &str = "/usr/bin/heddle";
const CNI_PROGRAM: &str = "/usr/local/bin/heddle-cni";
const UNIT_DIRECTORY: &str = "/usr/local/lib/systemd/system";
const NETWORK_DIRECTORY: &str = "/usr/local/lib/systemd/network";
/// NetworkManager reads nothing in `/usr/local`.
const NETWORK_MANAGER_FILE: &str = "/etc/NetworkManager/conf.d/heddle.conf";
const SHARE_DIRECTORY: &str = "/usr/local/share";

/// The name and the text of a file in `packaging`.
macro_rules! packaged {
    ($name:literal) => {
        ($name, include_str!(concat!("../../../../packaging/", $name)))
    };
}

const UNITS: [(&str, &str); 5] = [
    packaged!("heddle.service"),
    packaged!("heddle-isolation.service"),
    packaged!("heddle-docker.socket"),
    packaged!("heddle-docker-fallback.socket"),
    packaged!("heddle-docker-fallback@.service"),
];
const NETWORK_FILES: [(&str, &str); 2] =
    [packaged!("05-heddle.link"), packaged!("05-heddle.network")];
const COMPLETIONS: [(Shell, &str); 3] = [
    (Shell::Bash, "bash-completion/completions/heddle"),
    (Shell::Zsh, "zsh/site-functions/_heddle"),
    (Shell::Fish, "fish/vendor_completions.d/heddle.fish"),
];
const SCHEMAS: [(Schema, &str); 3] = [
    (Schema::Config, "heddle/heddle.schema.json"),
    (Schema::Api, "heddle/openapi.json"),
    (Schema::Doctor, "heddle/doctor.schema.json"),
];

/// A file to install.
pub(super) struct File {
    pub path: PathBuf,
    pub content: Vec<u8>,
}

impl File {
    fn new(path: impl Into<PathBuf>, content: impl Into<Vec<u8>>) -> Self {
        Self { path: path.into(), content: content.into() }
    }
}

pub(super) fn is_program(path: &Path) -> bool {
    [PROGRAM, CNI_PROGRAM].map(Path::new).contains(&path)
}

/// The running program, and the `heddle-cni` beside it if there is one.
pub(super) fn programs() -> Result<Vec<File>, Failure> {
    let read = |path: &Path| fs::read(path).map_err(|error| Failure::of_file(path, error));
    let running = Path::new("/proc/self/exe");
    let mut files = vec![File::new(PROGRAM, read(running)?)];
    let plugin = env::current_exe().map_err(Failure::from_error)?.with_file_name("heddle-cni");
    let owner = |path: &Path| fs::symlink_metadata(path).map(|metadata| metadata.uid()).ok();
    let program_owner = fs::metadata(running).map(|metadata| metadata.uid()).ok();
    match owner(&plugin) {
        None => {}
        Some(user) if user == 0 || Some(user) == program_owner => {
            files.push(File::new(CNI_PROGRAM, read(&plugin)?));
        }
        // In a directory such as `/tmp`, anybody can have put it there.
        Some(_) => eprintln!(
            "warning: {} is not installed, because it has another owner than heddle",
            plugin.display()
        ),
    }
    Ok(files)
}

/// The units, and the files that keep network managers off heddle's devices.
pub(super) fn settings() -> Vec<File> {
    let in_directory = |directory: &'static str| {
        move |(name, text): (&str, &str)| {
            File::new(Path::new(directory).join(name), text.replace(PACKAGED_PROGRAM, PROGRAM))
        }
    };
    let mut files = Vec::from(UNITS.map(in_directory(UNIT_DIRECTORY)));
    files.extend(NETWORK_FILES.map(in_directory(NETWORK_DIRECTORY)));
    files.push(File::new(NETWORK_MANAGER_FILE, packaged!("network-manager.conf").1));
    files
}

/// The manual pages, completions and schemas.
pub(super) fn documents() -> Result<Vec<File>, Failure> {
    let share = Path::new(SHARE_DIRECTORY);
    let mut files = Vec::new();
    for (name, page) in contracts::man_pages().map_err(Failure::from_error)? {
        let section = name.rsplit('.').next().unwrap_or_default();
        files.push(File::new(share.join(format!("man/man{section}/{name}")), page));
    }
    for (shell, path) in COMPLETIONS {
        files.push(File::new(share.join(path), contracts::completions(shell)));
    }
    for (schema, path) in SCHEMAS {
        files.push(File::new(share.join(path), format!("{:#}\n", schema.document())));
    }
    Ok(files)
}

/// The package's `heddle.toml`, which has no settings.
pub(in crate::cli) fn empty_config() -> String {
    packaged!("heddle.toml").1.replace("/usr/share", SHARE_DIRECTORY)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_unit_and_network_file_of_the_package_is_installed() {
        let directory = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging")).unwrap();
        let names = directory.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let suffixes = [".service", ".socket", ".link", ".network"];
        let packaged = names.filter(|name| suffixes.iter().any(|suffix| name.ends_with(suffix)));
        let installed = UNITS.iter().chain(&NETWORK_FILES).map(|(name, _)| (*name).to_owned());
        assert_eq!(BTreeSet::from_iter(installed), BTreeSet::from_iter(packaged));
    }
}
