//! Asks Docker's command line for a resolved Compose file, and for its containers and networks.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use config::policy::Selection;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::cli::Failure;

pub(super) type Options = BTreeMap<String, String>;

/// The output of `docker compose config`.
#[derive(Debug, Deserialize)]
pub(super) struct Project {
    pub(super) name: String,
    #[serde(default)]
    pub(super) services: BTreeMap<String, Service>,
    #[serde(default)]
    pub(super) networks: BTreeMap<String, Network>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Service {
    /// By the keys of [`Project::networks`].
    #[serde(default)]
    pub(super) networks: BTreeMap<String, Option<ServiceNetwork>>,
    pub(super) network_mode: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(super) struct ServiceNetwork {
    #[serde(default)]
    pub(super) driver_opts: Options,
}

#[derive(Debug, Deserialize)]
pub(super) struct Network {
    /// The engine's name for it.
    pub(super) name: String,
    #[serde(default)]
    pub(super) external: bool,
    pub(super) driver: Option<String>,
    #[serde(default)]
    pub(super) driver_opts: Options,
}

/// A running container of a project.
#[derive(Debug)]
pub(super) struct Container {
    pub(super) name: String,
    /// Its key in [`Project::services`].
    pub(super) service: String,
}

/// The output of `docker network inspect`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EngineNetwork {
    pub(super) driver: String,
    pub(super) options: Option<Options>,
    labels: Option<Options>,
}

/// A container that exists and does not run.
#[derive(Debug, Deserialize)]
pub(super) struct StoppedContainer {
    pub(super) name: String,
    labels: Option<Options>,
    /// By the engine's names.
    pub(super) networks: BTreeMap<String, IgnoredAny>,
}

impl StoppedContainer {
    /// Whether a rule of a container of `own_project` would select it, if it ran.
    pub(super) fn matches(&self, selection: &Selection, own_project: &str) -> bool {
        let has_name = |name: &str| self.name.trim_start_matches('/').eq_ignore_ascii_case(name);
        let label = |key: &str| self.labels.as_ref()?.get(key).map(String::as_str);
        match selection {
            Selection::Container(name) => has_name(name),
            Selection::Labels(labels) => {
                labels.iter().all(|(key, value)| label(key) == Some(value))
            }
            Selection::Service { project, name } => {
                let project = project.as_deref().unwrap_or(own_project);
                let services = [name.clone(), format!("{project}_{name}")];
                let has =
                    |key, value: &str| label(key).is_some_and(|it| it.eq_ignore_ascii_case(value));
                let mut kinds = LABELS.into_iter().zip(services);
                kinds.any(|([own, service], name)| has(own, project) && has(service, &name))
                    || project.is_empty() && has_name(name)
            }
        }
    }
}

impl EngineNetwork {
    pub(super) fn belongs_to(&self, project: &str) -> bool {
        LABELS.iter().any(|[label, _]| self.label(label) == Some(project))
    }

    /// Its key in the file of its Compose project.
    pub(super) fn key(&self) -> Option<&str> {
        self.label("com.docker.compose.network")
    }

    fn label(&self, key: &str) -> Option<&str> {
        self.labels.as_ref()?.get(key).map(String::as_str)
    }
}

const STACK_LABEL: &str = "com.docker.stack.namespace";
/// The labels with a container's project and its service: those of Compose, and of a stack.
const LABELS: [[&str; 2]; 2] = [
    ["com.docker.compose.project", "com.docker.compose.service"],
    [STACK_LABEL, "com.docker.swarm.service.name"],
];

/// Merges and interpolates the files, with the services of all profiles.
pub(super) fn resolve(files: &[PathBuf], project: Option<&str>) -> Result<Project, Failure> {
    resolve_in(None, files, project)
}

/// Like [`resolve`], with another project directory than that of the first file.
pub(super) fn resolve_in(
    directory: Option<&Path>,
    files: &[PathBuf],
    project: Option<&str>,
) -> Result<Project, Failure> {
    let mut command = Command::new("docker");
    command.args(["compose", "--profile", "*"]);
    if let Some(directory) = directory {
        command.arg("--project-directory").arg(directory);
    }
    for file in files {
        command.arg("--file").arg(file);
    }
    command.args(project.map(|name| format!("--project-name={name}")));
    let json = stdout_of(command.args(["config", "--format", "json"]), "docker compose config")?;
    serde_json::from_str(&json).map_err(|error| {
        Failure::failed(format!("unexpected output of `docker compose config`: {error}"))
    })
}

pub(super) fn running_containers(project: &str) -> Result<Vec<Container>, Failure> {
    let mut containers = BTreeMap::new();
    for ([project_label, service_label], prefix) in
        LABELS.into_iter().zip([String::new(), format!("{project}_")])
    {
        let mut command = Command::new("docker");
        command.args(["ps", "--filter", &format!("label={project_label}={project}")]);
        command.args(["--format", &format!("{{{{.Names}}}} {{{{.Label \"{service_label}\"}}}}")]);
        for line in stdout_of(&mut command, "docker ps")?.lines() {
            let Some((name, service)) = line.split_once(' ') else { continue };
            // A stack's labels come last, since a task may have Compose's from its image.
            if let Some(service) = service.strip_prefix(&prefix) {
                containers.insert(name.to_owned(), service.to_owned());
            }
        }
    }
    Ok(containers.into_iter().map(|(name, service)| Container { name, service }).collect())
}

pub(super) fn stopped_containers() -> Result<Vec<StoppedContainer>, Failure> {
    let mut command = Command::new("docker");
    command.args(["ps", "--all", "--quiet"]);
    command
        .args(["created", "restarting", "exited"].map(|state| format!("--filter=status={state}")));
    let ids = stdout_of(&mut command, "docker ps")?;
    let format = r#"{"name":{{json .Name}},"labels":{{json .Config.Labels}},"networks":{{json .NetworkSettings.Networks}}}"#;
    let mut command = Command::new("docker");
    command.args(["container", "inspect", "--format", format]).args(ids.lines());
    // It fails if a container has been removed meanwhile, and still prints the others.
    let output = command.output().map_err(Failure::from_error)?;
    let lines = output.stdout.split(|byte| *byte == b'\n');
    Ok(lines.filter_map(|line| serde_json::from_slice(line).ok()).collect())
}

/// The address that `extra_hosts` gives a name in a container. `None` also if the engine cannot be
/// asked.
pub(super) fn extra_host(container: &str, name: &str) -> Option<String> {
    let mut command = Command::new("docker");
    let format = "{{range .HostConfig.ExtraHosts}}{{println .}}{{end}}";
    command.args(["container", "inspect", "--format", format, "--", container]);
    let entries = stdout_of(&mut command, "docker container inspect").ok()?;
    let mut entries = entries.lines().filter_map(|entry| entry.split_once([':', '=']));
    let (_, address) = entries.find(|(host, _)| host.eq_ignore_ascii_case(name))?;
    Some(address.trim_matches(['[', ']']).to_owned())
}

/// Whether this host has a task of a stack of that name. False if the engine cannot be asked.
pub(super) fn has_stack_tasks(name: &str) -> bool {
    let mut command = Command::new("docker");
    command.args(["ps", "--all", "--quiet", "--filter", &format!("label={STACK_LABEL}={name}")]);
    stdout_of(&mut command, "docker ps").is_ok_and(|ids| !ids.is_empty())
}

/// `None` if the engine has no such network, or cannot be asked.
pub(super) fn inspect_network(name: &str) -> Option<EngineNetwork> {
    let mut command = Command::new("docker");
    command.args(["network", "inspect", "--format", "{{json .}}", "--", name]);
    serde_json::from_str(&stdout_of(&mut command, "docker network inspect").ok()?).ok()
}

fn stdout_of(command: &mut Command, name: &str) -> Result<String, Failure> {
    let output = command.stdin(Stdio::inherit()).output();
    let output =
        output.map_err(|error| Failure::failed(format!("cannot run `{name}`: {error}")))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(Failure::failed(format!("`{name}` failed: {}", message.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
