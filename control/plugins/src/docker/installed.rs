//! Lists and removes the managed plugins of heddle in an engine, for commands that run outside the
//! daemon.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use serde_json::json;

use super::engine::{Engine, EngineError, with_timeout};
use super::managed::{PROGRAM_NAME, VERSION_VAR};

/// The name of the plugin that `host.swarm_setup` installs. With the tag `latest`, it would shadow
/// the host-local network driver `heddle`.
pub const PLUGIN_NAME: &str = "heddle:swarm";
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// A managed plugin that runs heddle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstalledPlugin {
    /// Its name and tag in the engine.
    pub name: String,
    /// The version of its program; `None` if it names none.
    pub version: Option<String>,
}

/// moby's `types.Plugin`. The engine writes an empty list as null.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Plugin {
    name: String,
    config: Config,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Config {
    entrypoint: Option<Vec<String>>,
    env: Option<Vec<Variable>>,
    mounts: Option<Vec<Mount>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Variable {
    name: String,
    value: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Mount {
    source: Option<PathBuf>,
}

/// heddle's plugins in the engine at `socket`. This blocks, and must not run in an async runtime.
///
/// # Errors
/// If the engine is stopped, or does not answer within three seconds.
pub fn list(socket: &Path) -> io::Result<Vec<InstalledPlugin>> {
    let plugins = block_on(LIST_TIMEOUT, all_plugins(&Engine::new(socket)))?;
    let is_heddle = |plugin: &Plugin| {
        let program = plugin.config.entrypoint.iter().flatten().next();
        program.is_some_and(|program| program.strip_prefix('/') == Some(PROGRAM_NAME))
    };
    let describe = |Plugin { name, config }| {
        let mut variables = config.env.into_iter().flatten();
        let variable = variables.find(|variable| variable.name == VERSION_VAR);
        InstalledPlugin { name, version: variable.and_then(|variable| variable.value) }
    };
    Ok(plugins.into_iter().filter(is_heddle).map(describe).collect())
}

/// Removes [`PLUGIN_NAME`] from the engine at `socket`, if it is there. This blocks like [`list`].
///
/// # Errors
/// If the engine is stopped or refuses, or if another plugin mounts the directory `state`.
pub fn remove(socket: &Path, state: &Path) -> io::Result<()> {
    let engine = Engine::new(socket);
    let others = block_on(REMOVAL_TIMEOUT, async {
        let mut plugins = all_plugins(&engine).await?;
        if plugins.extract_if(.., |plugin| plugin.name == PLUGIN_NAME).count() > 0 {
            engine.delete(&format!("/plugins/{PLUGIN_NAME}?force=1")).await?;
        }
        Ok(plugins)
    })?;
    let mounts_state = |plugin: &&Plugin| {
        plugin.config.mounts.iter().flatten().any(|mount| mount.source.as_deref() == Some(state))
    };
    others.iter().find(mounts_state).map_or(Ok(()), |Plugin { name, .. }| {
        Err(io::Error::other(format!("the plugin {name} mounts {}", state.display())))
    })
}

async fn all_plugins(engine: &Engine) -> Result<Vec<Plugin>, EngineError> {
    engine.list("/plugins", &json!({})).await
}

fn block_on<T>(
    limit: Duration,
    requests: impl Future<Output = Result<T, EngineError>>,
) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(with_timeout(limit, requests)).map_err(io::Error::other)
}
