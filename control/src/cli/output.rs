//! Standard output of commands.

use dataplane::columns::{LAYOUT, escape_controls};
use plugins::cni::Reply;
use serde::Serialize;
use serde_json::Value;

use super::Failure;

/// Writes to standard output, with control characters escaped. A reader that closes the pipe early,
/// such as `head`, ends the command successfully.
pub(crate) fn print(text: impl std::fmt::Display) -> Result<(), Failure> {
    print_raw(&escape_controls(&text.to_string(), LAYOUT))
}

/// Like [`print()`], but keeps terminal escape sequences.
pub(super) fn print_raw(text: &str) -> Result<(), Failure> {
    use std::io::Write;
    let mut out = std::io::stdout().lock();
    writeln!(out, "{}", text.trim_end()).and_then(|()| out.flush()).map_err(|e| stdout_error(&e))
}

pub(super) fn stdout_error(error: &std::io::Error) -> Failure {
    match error.kind() {
        std::io::ErrorKind::BrokenPipe => Failure::enough(),
        _ => Failure::failed(format!("standard output: {error}")),
    }
}

pub(super) fn print_json(value: &impl Serialize) -> Result<(), Failure> {
    print(serde_json::to_string_pretty(value).map_err(Failure::from_error)?)
}

/// Prints the reply of a CNI or netavark plugin. Errors go to standard output too, where the
/// runtime expects them.
pub(super) fn print_reply(reply: Reply) -> Result<(), Failure> {
    match reply {
        Ok(Value::Null) => Ok(()),
        Ok(result) => print(result),
        Err(error) => print(error).and(Err(Failure::shown())),
    }
}
