//! Installs heddle from a bare binary, as the package would, and removes that installation.
//!
//! The files go to `/usr/local`, where no package has any. They take precedence over a package's,
//! so they are removed once the host has one.

mod directories;
pub(super) mod files;
pub(super) mod groups;
mod manifest;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{env, fs};

use doctor::Check;

use super::service::{self, DOCKER_SOCKET_UNIT, UNIT, has_systemd};
use super::{Failure, print};
use files::{File, PACKAGED_PROGRAM, PROGRAM};
use manifest::Manifest;
pub(super) use manifest::{Edits, remove as remove_file};

const PACKAGED_UNITS: [&str; 2] =
    ["/usr/lib/systemd/system/heddle.service", "/lib/systemd/system/heddle.service"];
/// The administrator's unit, which takes precedence over all others.
const LOCAL_UNIT: &str = "/etc/systemd/system/heddle.service";

/// What `heddle setup` does about heddle's own files.
pub(super) struct Installation(Plan);

enum Plan {
    /// Installs or updates these files.
    Copy(Vec<File>),
    /// Uses the package, and removes the files of an earlier `heddle setup`.
    UsePackage,
    /// The administrator has installed heddle in another way.
    Keep,
}

impl Installation {
    /// Inspects the host, and changes nothing.
    pub(super) fn plan() -> Result<Self, Failure> {
        if is_packaged() {
            require_no_unit_runs_the_copy()?;
            return Ok(Self(Plan::UsePackage));
        }
        let is_installed =
            if has_systemd() { Path::new(LOCAL_UNIT).is_file() } else { is_in_search_path() };
        if is_installed && !Manifest::exists() {
            return Ok(Self(Plan::Keep));
        }
        let mut files = files::programs()?;
        files.extend(files::settings());
        files.extend(files::documents()?);
        let paths = files.iter().map(|file| &*file.path).chain([Path::new(manifest::PATH)]);
        let parents = BTreeSet::from_iter(paths.filter_map(Path::parent));
        parents.into_iter().try_for_each(directories::require_root_only)?;
        Ok(Self(Plan::Copy(files)))
    }

    /// Returns the path of the program that the host is to run.
    pub(super) fn apply(self) -> Result<PathBuf, Failure> {
        let running = env::current_exe().map_err(Failure::from_error)?;
        match self.0 {
            Plan::Copy(files) => copy(&files).map(|()| PROGRAM.into()),
            Plan::UsePackage => use_package(running),
            Plan::Keep => Ok(running),
        }
    }
}

pub(super) fn is_packaged() -> bool {
    PACKAGED_UNITS.iter().any(|path| Path::new(path).exists())
}

/// Removes the files that `heddle setup` has installed. Returns false if there are none.
pub(super) fn remove(edits: Edits) -> Result<bool, Failure> {
    if matches!(edits, Edits::Delete) {
        remove_saved_files()?;
    }
    if !Manifest::exists() {
        return Ok(false);
    }
    Manifest::load()?.uninstall(edits)?;
    service::reload_units()?;
    Ok(true)
}

/// A warning if the files of `heddle setup` hide those of a package that was installed later.
pub(super) fn check() -> Option<Check> {
    (Manifest::exists() && is_packaged()).then(|| {
        Check::new("installation", PROGRAM).warn(
            "it and its units hide those of the package",
            format!("{PACKAGED_PROGRAM} setup --install-only"),
        )
    })
}

/// Removes the edited files that an earlier removal has kept.
fn remove_saved_files() -> Result<(), Failure> {
    let mut files = files::settings().into_iter().chain(files::documents()?);
    files.try_for_each(|file| remove_file(&manifest::saved_path(&file.path)))
}

fn copy(files: &[File]) -> Result<(), Failure> {
    if Manifest::load()?.install(files)? {
        print(format!(
            "installed {PROGRAM}, its units and manuals; `heddle uninstall` removes them"
        ))?;
    }
    if Path::new(LOCAL_UNIT).is_file() {
        print(format!("note: {LOCAL_UNIT} takes precedence over the installed unit"))?;
    }
    groups::create();
    service::reload_units()
}

fn use_package(running: PathBuf) -> Result<PathBuf, Failure> {
    if Manifest::exists() {
        // The links that enable a unit lead to its file.
        let mut enabled = vec![UNIT, DOCKER_SOCKET_UNIT];
        enabled.retain(|unit| service::is_enabled(unit));
        enabled.iter().try_for_each(|unit| service::systemctl(&["disable", "--quiet", unit]))?;
        let removal = remove(Edits::Save);
        enabled.iter().try_for_each(|unit| service::systemctl(&["enable", "--quiet", unit]))?;
        removal?;
        print(format!("removed {PROGRAM} and its files, which hid those of the package"))?;
    }
    match fs::canonicalize(PACKAGED_PROGRAM) {
        Ok(packaged) if packaged != running => {
            print(format!("the host runs the package's {PACKAGED_PROGRAM}, not this program"))?;
            Ok(packaged)
        }
        _ => Ok(running),
    }
}

/// Fails if the administrator's unit or one of its drop-in files needs the program that is about to
/// be removed.
fn require_no_unit_runs_the_copy() -> Result<(), Failure> {
    let drop_ins = fs::read_dir(format!("{LOCAL_UNIT}.d")).into_iter().flatten().flatten();
    let mut paths = drop_ins.map(|entry| entry.path()).chain([LOCAL_UNIT.into()]);
    let runs_copy =
        |path: &PathBuf| fs::read_to_string(path).is_ok_and(|text| text.contains(PROGRAM));
    match paths.find(runs_copy) {
        Some(path) if Manifest::exists() => Err(Failure::of_file(
            &path,
            format!("it names {PROGRAM}, which the package replaces; use {PACKAGED_PROGRAM} there"),
        )),
        _ => Ok(()),
    }
}

/// Whether the command `heddle` runs this program.
fn is_in_search_path() -> bool {
    let search_path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&search_path)
        .find_map(|directory| directory.join("heddle").canonicalize().ok());
    found.is_some_and(|found| env::current_exe().is_ok_and(|running| running == found))
}
