//! `heddle export`.

use std::io::IsTerminal;

use client::Client;
use daemon::Export;
use dataplane::columns::{LAYOUT, escape_controls};

use super::output::print_raw;
use super::{Failure, print};

pub(super) fn run(client: &Client, shows_secrets: bool) -> Result<(), Failure> {
    let export = serde_json::from_value(client.fetch("/v1/export")?);
    let Export { toml, omitted, secrets, problems } = export.map_err(Failure::version_mismatch)?;
    if !shows_secrets && !secrets.is_empty() {
        return Err(Failure::failed(format!(
            "a password or a token may be in what the health check of {} sends: add --secrets to \
             print that too",
            secrets.join(", ")
        )));
    }
    // An escaped carriage return would make the file invalid.
    if std::io::stdout().is_terminal() { print(toml) } else { print_raw(&toml) }?;
    if omitted > 0 {
        eprintln!(
            "note: objects that a file cannot restore: {omitted}; the last comments list them"
        );
    }
    for problem in problems {
        eprintln!("warning: loading this file: {}", escape_controls(&problem, LAYOUT));
    }
    Ok(())
}
