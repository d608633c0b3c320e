//! The error type of commands: a message for the user and an exit code.

use std::fmt;
use std::io::IsTerminal;
use std::path::Path;
use std::process::ExitCode;

use config::Report;
use dataplane::columns::{LAYOUT, escape_controls};
use derive_more::Display;

/// The reason that a command ended early.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
#[display("{message}")]
pub struct Failure {
    message: String,
    exit_code: u8,
}

const EXIT_SUCCESS: u8 = 0;
const EXIT_FAILURE: u8 = 1;
const EXIT_USAGE: u8 = 2;
const EXIT_CHANGES: u8 = 3;

impl Failure {
    /// A failed operation: exit code 1.
    pub fn failed(message: impl Into<String>) -> Self {
        Self { message: message.into(), exit_code: EXIT_FAILURE }
    }

    /// A usage or configuration error: exit code 2.
    pub fn wrong(message: impl Into<String>) -> Self {
        Self { message: message.into(), exit_code: EXIT_USAGE }
    }

    /// A failure that the command's output has already reported.
    pub fn shown() -> Self {
        Self::failed("")
    }

    /// A preview has found changes, and has printed them: exit code 3.
    pub fn changes_found() -> Self {
        Self { message: String::new(), exit_code: EXIT_CHANGES }
    }

    /// An early exit with code 0, because the reader closed the output.
    pub fn enough() -> Self {
        Self { message: String::new(), exit_code: EXIT_SUCCESS }
    }

    pub(crate) fn from_error(error: impl fmt::Display) -> Self {
        Self::failed(error.to_string())
    }

    pub(crate) fn of_file(path: &Path, error: impl fmt::Display) -> Self {
        Self::failed(format!("{}: {error}", path.display()))
    }

    /// The failure for an API response that cannot be parsed, because the daemon has another
    /// version.
    pub(crate) fn version_mismatch(error: impl fmt::Display) -> Self {
        Self::failed(format!("daemon version mismatch: {error}"))
    }

    /// Prints the message and returns the exit code.
    pub fn report(&self) -> ExitCode {
        if !self.message.is_empty() {
            let colour = std::io::stderr().is_terminal();
            let (red, plain) = if colour { ("\x1b[1;31m", "\x1b[0m") } else { ("", "") };
            let message = escape_controls(self.message.trim_end(), LAYOUT);
            let message = message.strip_prefix("error: ").unwrap_or(&message);
            eprintln!("{red}error:{plain} {message}");
        }
        ExitCode::from(self.exit_code)
    }
}

impl From<Report> for Failure {
    fn from(report: Report) -> Self {
        Self::wrong(report.to_string())
    }
}

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Self {
        if error.is_invalid() { Self::wrong(error.to_string()) } else { Self::from_error(error) }
    }
}

impl From<plugins::Error> for Failure {
    fn from(error: plugins::Error) -> Self {
        Self::failed(error.to_string())
    }
}
