//! The CNI plugin (specification 1.1.0) and the [`netavark`] plugin for Podman. The runtime
//! executes heddle once for each operation, which becomes requests to the API.
//!
//! Neither keeps state of its own: an endpoint's name derives from its container ID and device
//! name.

mod arguments;
mod attachments;
mod chained;
mod commands;
mod dhcp;
mod error;
mod ipam;
pub mod netavark;
mod networks;
mod placeholder;
mod pools;
mod reference_keys;
mod request;
mod result;
mod rules;
mod sandbox;

use std::env;
use std::io::Read;
use std::path::Path;

use serde_json::{Value, json};

use error::{Code, Result};
use request::{CNI_VERSIONS, Request};

pub use chained::follow_chained_plugins;

/// The environment variable that names the operation.
pub const COMMAND: &str = "CNI_COMMAND";

/// The maximum size of standard input, and of an IPAM plugin's output. A mapping for every
/// TCP and UDP port takes about 11 MiB.
const MAX_INPUT_BYTES: u64 = 16 << 20;

/// A plugin's output: a result, which may be null, or an error object.
pub type Reply = Result<Value, Value>;

/// Runs the CNI command in the environment against the daemon at `api`, unless the configuration
/// names another socket.
pub fn run(api: &Path) -> Reply {
    let text = read_stdin();
    let version = reply_version(text.as_deref().unwrap_or_default());
    text.and_then(|text| dispatch(api, &text)).map_err(|error| error.to_json(&version))
}

fn read_stdin() -> Result<String> {
    let io_error = |message: String| Code::Io.error(format!("standard input: {message}"));
    let mut text = String::new();
    let result = std::io::stdin().take(MAX_INPUT_BYTES + 1).read_to_string(&mut text);
    if result.map_err(|error| io_error(error.to_string()))? as u64 > MAX_INPUT_BYTES {
        return Err(io_error(format!("more than {MAX_INPUT_BYTES} bytes")));
    }
    Ok(text)
}

/// For fuzzing: parses and validates a CNI configuration, without contacting a daemon or entering a
/// container.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn dry_run(text: &str) -> Result<(), Box<dyn std::error::Error>> {
    let request = Request::read(Path::new("/"), text)?;
    request.valid_endpoints()?;
    request.reject_unknown_keys()?;
    rules::endpoint_keys(&request.config, "")?;
    arguments::StaticAddresses::of(&request.config, "", &[], false)?;
    let ipam = ipam::IpamResult::default();
    let network = client::objects::Network::from_keys(networks::requested_keys(&request, &ipam)?);
    let settings = result::ContainerSettings::new(
        &request,
        &Default::default(),
        &network.unwrap_or_default(),
        &ipam,
    );
    settings.into_result(&request, Vec::new(), result::Interface::default());
    Ok(())
}

/// For fuzzing: runs a CNI command for `eth0` of a fixed container. The input cannot select another
/// API socket or an IPAM plugin.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn fuzz(command: &str, [api, netns]: [&Path; 2], text: &str) -> crate::fuzz::Outcome {
    use crate::fuzz::Effect;

    let netns = netns.to_string_lossy();
    let variables = [("CNI_CONTAINERID", "one"), ("CNI_IFNAME", "eth0"), ("CNI_NETNS", &netns)];
    let env_vars = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let request = Request { api: api.to_owned(), env_vars, ..Request::read(api, text)? };
    execute(command, &request)?;
    Ok(match command {
        "ADD" | "CHECK" => Effect::Attached(request.endpoint_name()?),
        "DEL" => Effect::Detached(request.endpoint_name()?),
        _ => Effect::Other,
    })
}

fn dispatch(api: &Path, text: &str) -> Result<Value> {
    let command = env::var(COMMAND).ok().filter(|command| !command.is_empty());
    let command = command.ok_or_else(|| request::missing_variable_error(COMMAND))?;
    if command == "VERSION" {
        return Ok(json!({ "cniVersion": reply_version(text), "supportedVersions": CNI_VERSIONS }));
    }
    request::check_variables(&command)?;
    execute(&command, &Request::read(api, text)?)
}

fn execute(command: &str, request: &Request) -> Result<Value> {
    match command {
        "ADD" => commands::add(request),
        "DEL" => commands::delete(request).map(|()| Value::Null),
        "CHECK" => commands::check(request).map(|()| Value::Null),
        "GC" => commands::garbage_collect(request).map(|()| Value::Null),
        "STATUS" => commands::status(request).map(|()| Value::Null),
        _ => {
            let message = format!("{COMMAND} is `{command}`, which is not a CNI command");
            Err(Code::InvalidEnvironment.error(message))
        }
    }
}

/// The CNI version of the reply: the `cniVersion` of the configuration `text`, or else the newest
/// supported version.
fn reply_version(text: &str) -> String {
    let config = serde_json::from_str::<Value>(text).unwrap_or_default();
    config["cniVersion"].as_str().unwrap_or(CNI_VERSIONS[CNI_VERSIONS.len() - 1]).to_owned()
}
