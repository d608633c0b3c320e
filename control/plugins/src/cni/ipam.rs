//! Addresses that another plug-in gives out: it is run as heddle was, with the same configuration.

use std::env;
use std::io::{Read, Write};
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::call::{Call, variable};
use super::refusal::Refusal;
use super::{COMMAND, MOST_BYTES};

/// What a container is given; nothing is for heddle to choose.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Given {
    pub(super) ips: Vec<Ip>,
    pub(super) routes: Vec<Route>,
    pub(super) dns: Map<String, Value>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) struct Ip {
    pub(super) address: IpNet,
    pub(super) gateway: Option<IpAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Route {
    pub(super) dst: IpNet,
    /// The gateway's if it does not say.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) gw: Option<IpAddr>,
}

/// Has a container be given addresses.
pub(super) fn add(call: &Call) -> Result<Given, Refusal> {
    let answer = ask(call, "ADD").inspect_err(|_| _ = ask(call, "DEL"))?;
    if answer.is_null() {
        return Ok(Given::default());
    }
    let decode = |error| Refusal::new(Refusal::DECODE, format!("the addresses given: {error}"));
    serde_json::from_value(answer).map_err(decode)
}

/// Runs the plug-in that the configuration names, if it names one, and hands on what it says.
pub(super) fn ask(call: &Call, command: &str) -> Result<Value, Refusal> {
    let Some(plugin) = call.ipam() else { return Ok(Value::Null) };
    let failed = |error| Refusal::new(Refusal::IO, format!("the plug-in `{plugin}`: {error}"));
    let mut process = Command::new(find(plugin)?);
    process.env(COMMAND, command).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut process = process.spawn().map_err(failed)?;
    // One that needs no configuration may have ended by now.
    _ = process.stdin.take().map(|mut input| input.write_all(call.text.as_bytes()));
    let mut said = Vec::new();
    let output = process.stdout.take().map(|output| output.take(MOST_BYTES).read_to_end(&mut said));
    output.transpose().map_err(failed)?;
    let status = process.wait().map_err(failed)?;
    let said: Value = serde_json::from_slice(&said).unwrap_or_default();
    if status.success() {
        return Ok(said);
    }
    let why = said["msg"].as_str().unwrap_or("it does not say why");
    let why = format!("the plug-in `{plugin}` does not do {command}: {why}");
    Err(Refusal::new(said["code"].as_u64().unwrap_or(Refusal::IO), why))
}

fn find(plugin: &str) -> Result<PathBuf, Refusal> {
    let path = variable("CNI_PATH")?;
    // A name, never a way to somewhere else.
    let mut places = env::split_paths(&path).filter(|_| !plugin.contains('/'));
    let found = places.find_map(|place| Some(place.join(plugin)).filter(|file| file.is_file()));
    let absent = || format!("there is no plug-in `{plugin}` in {path}, which is CNI_PATH");
    found.ok_or_else(|| Refusal::new(Refusal::CONFIG, absent()))
}
