//! `heddle lab`: runs a scenario of the `perf` crate in network namespaces and prints its report.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use client::Signals;
use perf::lab::{self, Cancel, Error, Options, Report};

use super::args::Lab;
use super::{Failure, print, print_json};

pub(super) fn run(arguments: Lab) -> Result<(), Failure> {
    let heddle = executable_path()?;
    let cancel = cancel_on_signals()?;
    let Lab { scenario, plain_underlay, keep, quick, json } = arguments;
    let options = Options { scenario, heddle, plain_underlay, keep };
    let mut print_result = Ok(());
    let print_report =
        |report: &Report| print_result = if json { print_json(report) } else { print(report) };
    let report = match lab::run_with(&options, quick, &cancel, print_report) {
        Err(Error::NeedsRoot) => return Err(exec_with_sudo(&options.heddle)),
        result => result?,
    };
    print_result?;
    if report.passed() { Ok(()) } else { Err(Failure::shown()) }
}

/// Replaces this process with the same command under sudo, and returns only if that fails.
///
/// This is needed because `sudo cargo run` does not find rustup's cargo. A user namespace would not
/// do: it cannot load the BPF programs of flow offload, so the lab would not measure what a real
/// host runs.
fn exec_with_sudo(heddle: &Path) -> Failure {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let command = format!("{} {}", heddle.display(), arguments.join(" ".as_ref()).display());
    eprintln!(
        "The lab needs root for network namespaces, devices and BPF. Running: sudo {command}"
    );
    let error = Command::new("sudo").args(["-u", "root", "--"]).arg(heddle).args(arguments).exec();
    Failure::failed(format!("cannot run sudo: {error}; run `{command}` as root"))
}

pub(super) fn executable_path() -> Result<PathBuf, Failure> {
    std::env::current_exe()
        .map_err(|error| Failure::failed(format!("cannot locate the heddle executable: {error}")))
}

/// A flag that Ctrl-C or SIGTERM sets, so that the run can clean up.
pub(super) fn cancel_on_signals() -> Result<Cancel, Failure> {
    let signal_error = |error| Failure::failed(format!("cannot install signal handlers: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(signal_error)?;
    // Install the handlers here: the caller can create resources before the thread first runs.
    let mut signals = runtime.block_on(async { Signals::listen() })?;
    let cancel = Cancel::new();
    let cancel_flag = cancel.clone();
    let listen = move || {
        runtime.block_on(signals.next());
        cancel_flag.cancel();
    };
    std::thread::Builder::new().name("signals".to_owned()).spawn(listen).map_err(signal_error)?;
    Ok(cancel)
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::UnknownScenario(_) => Self::wrong(error.to_string()),
            _ => Self::from_error(error),
        }
    }
}
