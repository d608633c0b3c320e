//! Reads a project whose files may have an outdated suggestion, which Compose refuses.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::{env, fs};

use super::compose::{self, Options, Project};
use super::override_file::{OverrideFile, Pruned};
use crate::cli::Failure;

/// The files that Compose reads without being told to, each in its order of preference.
const NAMES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];
const VARIABLES_PROJECT: &str = r#"
services: { any: { image: any } }
networks:
  default: { driver_opts: { files: "${COMPOSE_FILE:-}", separator: "${COMPOSE_PATH_SEPARATOR:-:}" } }
"#;

pub(super) struct ProjectFiles {
    /// With the current parts of the suggestion.
    pub(super) project: Project,
    /// Without any suggestion, if the files have one and Compose accepts the rest.
    pub(super) own_project: Option<Project>,
    /// The file that has the suggestion, or will get it.
    pub(super) override_file: OverrideFile,
    pub(super) pruned: Pruned,
}

impl ProjectFiles {
    /// `target` is the file to which a suggestion will be written.
    pub(super) fn read(
        given: &[PathBuf],
        target: Option<&Path>,
        name: Option<&str>,
    ) -> Result<Self, Failure> {
        let mut files = if given.is_empty() { default_files() } else { given.to_vec() };
        if let Some(target) = target.filter(|target| target.exists() && !files.is_empty()) {
            files.retain(|file| fs::canonicalize(file).ok() != fs::canonicalize(target).ok());
            files.push(target.to_owned());
        }
        let path = target.map(Path::to_owned).or_else(|| find_suggestion(&files));
        let override_file = path.as_deref().map(read_override).transpose()?.unwrap_or_default();
        let index = files.iter().position(|file| Some(file) == path.as_ref());
        let rules = match (override_file.suggested_rules(), target) {
            (Err(error), Some(target)) => return Err(Failure::of_file(target, error)),
            (rules, _) => rules.ok().filter(|_| override_file.has_suggestion()),
        };
        let Some((index, mut rules)) = index.zip(rules) else {
            let project = compose::resolve(if given.is_empty() { given } else { &files }, name)?;
            return Ok(Self {
                project,
                own_project: None,
                override_file,
                pruned: Pruned::default(),
            });
        };
        let own_project = resolve_with(&files, index, override_file.users_part(), name).ok();
        let pruned = own_project.as_ref().map(|own| rules.prune(own)).unwrap_or_default();
        let project = resolve_with(&files, index, Some(&override_file.with_rules(&rules)), name)?;
        Ok(Self { project, own_project, override_file, pruned })
    }
}

pub(super) fn default_override() -> PathBuf {
    first_existing(OVERRIDE_NAMES).unwrap_or(OVERRIDE_NAMES[1].into())
}

/// The last of the given files, or else of Compose's own choice, that has a suggestion.
pub(super) fn find_suggestion(given: &[PathBuf]) -> Option<PathBuf> {
    let files = if given.is_empty() { default_files() } else { given.to_vec() };
    files.into_iter().rfind(|path| has_suggestion(path))
}

pub(super) fn has_suggestion(path: &Path) -> bool {
    path.is_file() && OverrideFile::read(path).is_ok_and(|file| file.has_suggestion())
}

/// The files that Compose chooses. Empty if it would search the parent directories.
fn default_files() -> Vec<PathBuf> {
    let variables = compose_variables().unwrap_or_default();
    if let Some((list, separator)) = variables.get("files").zip(variables.get("separator"))
        && !list.is_empty()
    {
        return list.split(separator).map(PathBuf::from).collect();
    }
    let Some(main) = first_existing(NAMES) else { return Vec::new() };
    [main].into_iter().chain(first_existing(OVERRIDE_NAMES)).collect()
}

/// The options of [`VARIABLES_PROJECT`], which Compose fills in from the environment and `.env`.
fn compose_variables() -> Option<Options> {
    let files = [PathBuf::from(NAMES[0])];
    let mut project = resolve_with(&files, 0, Some(VARIABLES_PROJECT), Some("variables")).ok()?;
    Some(project.networks.remove("default")?.driver_opts)
}

fn first_existing(names: [&str; 4]) -> Option<PathBuf> {
    names.map(PathBuf::from).into_iter().find(|path| path.exists())
}

fn read_override(path: &Path) -> Result<OverrideFile, Failure> {
    OverrideFile::read(path).map_err(|error| Failure::of_file(path, error))
}

/// Resolves the project with `text` in place of the file at `index`, or without that file.
fn resolve_with(
    files: &[PathBuf],
    index: usize,
    text: Option<&str>,
    name: Option<&str>,
) -> Result<Project, Failure> {
    let write = |text: &str| {
        let mut copy = tempfile::Builder::new().suffix(".yaml").tempfile()?;
        copy.write_all(text.as_bytes()).map(|()| copy)
    };
    let copy = text.map(write).transpose().map_err(|it| Failure::of_file(&env::temp_dir(), it))?;
    let mut substituted = files.to_vec();
    substituted.splice(index..=index, copy.as_ref().map(|copy| copy.path().to_owned()));
    if substituted.is_empty() {
        return Err(Failure::failed("the project has no file besides its suggested rules"));
    }
    let directory = Path::new(".").join(files[0].parent().unwrap_or(Path::new("")));
    compose::resolve_in(Some(&directory), &substituted, name)
}
