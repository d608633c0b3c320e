//! Containers of runtimes that speak CNI, and of Podman: heddle as a program that they run for each container.
//!
//! A runtime says in variables what is to be done, and writes a configuration (CNI specification, 1.1.0); netavark,
//! which does it for Podman, has arguments instead ([`netavark`]). Either becomes requests to heddle's API
//! ([`attachments::Attachments`]). Nothing is kept here: what an endpoint is called follows from its container and device.

mod attachments;
mod call;
mod ipam;
pub mod netavark;
mod plugin;
mod refusal;
mod result;

use std::io::Read;
use std::path::Path;

use serde_json::{Value, json};

use call::{Call, VERSIONS};
use ipam::Given;
use refusal::Refusal;
use result::Made;

/// The variable that says what is to be done.
pub const COMMAND: &str = "CNI_COMMAND";

/// Longer input is refused.
const MOST_BYTES: u64 = 1 << 20;

/// What a plug-in prints for its caller: a result, which may be null, or an error object.
pub type Reply = Result<Value, Value>;

/// Does what a runtime asks for by the heddle whose API is at `api`, unless the configuration names another one.
pub fn run(api: &Path) -> Reply {
    let text = input();
    let version = version(text.as_deref().unwrap_or_default());
    text.and_then(|text| answer(api, &text)).map_err(|refusal| refusal.to_json(&version))
}

/// What a runtime, or netavark, has written.
fn input() -> Result<String, Refusal> {
    let wrong = |why: String| Refusal::new(Refusal::IO, format!("standard input: {why}"));
    let mut text = String::new();
    let read = std::io::stdin().take(MOST_BYTES + 1).read_to_string(&mut text);
    match read.map_err(|error| wrong(error.to_string()))? {
        length if length as u64 > MOST_BYTES => Err(wrong(format!("more than {MOST_BYTES} bytes"))),
        _ => Ok(text),
    }
}

/// Does with a configuration what needs neither a heddle nor a container.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn rehearse(text: &str) -> Result<(), String> {
    let done = Call::read(Path::new("/"), text).and_then(|call| {
        call.known()?;
        call.refuse_unknown()?;
        let network = plugin::network(&call, &Given::default());
        let made = Made::new(&network, &network, &Given::default());
        made.result(&call, json!({}));
        Ok(())
    });
    done.map_err(|refusal| refusal.message().to_owned())
}

fn answer(api: &Path, text: &str) -> Result<Value, Refusal> {
    let command = call::variable(COMMAND)?;
    if command == "VERSION" {
        return Ok(json!({ "cniVersion": version(text), "supportedVersions": VERSIONS }));
    }
    call::check_variables(&command)?;
    let call = Call::read(api, text)?;
    match &*command {
        "ADD" => plugin::add(&call),
        "DEL" => plugin::delete(&call).map(|()| Value::Null),
        "CHECK" => plugin::check(&call).map(|()| Value::Null),
        "GC" => plugin::collect(&call).map(|()| Value::Null),
        "STATUS" => plugin::status(&call).map(|()| Value::Null),
        _ => {
            let why = format!("{COMMAND} is `{command}`, which heddle does not know");
            Err(Refusal::new(Refusal::ENVIRONMENT, why))
        }
    }
}

/// The version that a runtime speaks, in which it is answered; the newest if it does not say.
fn version(text: &str) -> String {
    let json: Value = serde_json::from_str(text).unwrap_or_default();
    let newest = VERSIONS[VERSIONS.len() - 1];
    json["cniVersion"].as_str().unwrap_or(newest).to_owned()
}
