//! `heddle lab`: runs a scenario of the `perf` crate in network namespaces and prints its report.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use client::Signals;
use netdev::userns;
use perf::lab::{self, Cancel, Error, Options, Report, Scenario};

use super::args::Lab;
use super::{Failure, print, print_json};

pub(super) fn run(arguments: Lab) -> Result<(), Failure> {
    let heddle = executable_path()?;
    if !rustix::process::geteuid().is_root() {
        return Err(match check_user_namespace(&heddle, &arguments) {
            Ok(()) => exec_in_user_namespace(&heddle),
            Err(reason) => exec_with_sudo(&heddle, &reason),
        });
    }
    let cancel = cancel_on_signals()?;
    let Lab { scenario, plain_underlay, keep, quick, json } = arguments;
    let options = Options { scenario, heddle, plain_underlay, keep };
    let mut print_result = Ok(());
    let print_report =
        |report: &Report| print_result = if json { print_json(report) } else { print(report) };
    let report = lab::run_with(&options, quick, &cancel, print_report)?;
    print_result?;
    if report.passed() { Ok(()) } else { Err(Failure::shown()) }
}

/// Checks that the lab can run in a user namespace. The error is the reason why it needs root.
fn check_user_namespace(heddle: &Path, arguments: &Lab) -> Result<(), String> {
    if arguments.scenario == Scenario::Ports {
        return Err("this scenario uses AF_XDP".to_owned());
    }
    if arguments.keep {
        return Err("other programs have to see the kept namespaces".to_owned());
    }
    let tun = File::options().read(true).write(true).open("/dev/net/tun");
    tun.map_err(|error| format!("it cannot open /dev/net/tun: {error}"))?;
    let mut probe = Command::new(heddle);
    let result = userns::run_as_root(probe.arg("--version").stdout(Stdio::null())).status();
    result.map(drop).map_err(|error| format!("it cannot use a user namespace: {error}"))
}

/// Replaces this process with the same command in a user namespace, and returns only if that fails.
fn exec_in_user_namespace(heddle: &Path) -> Failure {
    eprintln!(
        "The lab runs in a user namespace, which has no flow offload. To measure that, run as root: \
         {}",
        command_line(heddle)
    );
    let mut command = Command::new(heddle);
    // The namespace has its own `/run`.
    if std::env::temp_dir().starts_with("/run") {
        command.env("TMPDIR", "/run");
    }
    let error = userns::run_as_root(command.args(std::env::args_os().skip(1))).exec();
    Failure::failed(format!("cannot enter a user namespace: {error}"))
}

/// Replaces this process with the same command under sudo, and returns only if that fails. This is
/// needed because `sudo cargo run` does not find rustup's cargo.
fn exec_with_sudo(heddle: &Path, reason: &str) -> Failure {
    let command = command_line(heddle);
    eprintln!("The lab needs root, because {reason}. Running: sudo {command}");
    let mut sudo = Command::new("sudo");
    let error =
        sudo.args(["-u", "root", "--"]).arg(heddle).args(std::env::args_os().skip(1)).exec();
    Failure::failed(format!("cannot run sudo: {error}; run `{command}` as root"))
}

fn command_line(heddle: &Path) -> String {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    format!("{} {}", heddle.display(), arguments.join(" ".as_ref()).display())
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
