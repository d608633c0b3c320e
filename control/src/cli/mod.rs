//! The command line: parses arguments and dispatches to one module per command. Commands that need
//! the running daemon are clients of its API.

mod args;
mod capture;
mod check;
mod cluster;
mod contracts;
mod control;
mod doctor;
mod drain;
mod explain;
mod export;
mod fingerprint;
mod generate;
mod guest;
mod guest_arguments;
mod help;
mod install;
mod lab;
mod log;
mod names;
mod object_flags;
mod objects;
mod observe;
mod output;
mod perf;
mod policy;
mod refusal;
mod reload;
mod replay;
mod rfc2544;
mod search;
mod service;
mod setup;
mod setup_podman;
mod setup_pods;
mod show;
mod status;
mod stop;
mod swarm_plugin;
mod top;
mod trace;
mod uninstall;

use std::env;
use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::path::Path;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};
use client::Client;
use plugins::cni;
use plugins::cni::netavark::Netavark;
use plugins::docker::{self, Scope};

pub use crate::failure::Failure;
use args::{Arguments, Command};
use output::{print, print_json, print_reply};
use perf::Perf;

/// Parses the command line, runs the command and returns its exit code.
pub fn main() -> ExitCode {
    main_with_commit(None)
}

/// Like [`main`], with the commit that `--version` prints after the version.
pub fn main_with_commit(commit: Option<&str>) -> ExitCode {
    base::privileges::lift_memlock_limit();
    // A CNI runtime runs heddle without arguments. That case skips clap, whose setup would delay
    // each pod by 5 ms.
    if env::args_os().len() == 1 && env::var_os(cni::COMMAND).is_some() {
        return cni_main();
    }
    if let Some(commit) = commit {
        ::perf::document::Origin::set_commit(commit);
    }
    if !io::stdout().is_terminal() {
        api::show::disable_table_wrapping();
    }
    exit_code(run(parse_arguments(commit)))
}

/// Runs the CNI command in the environment, and returns its exit code.
pub fn cni_main() -> ExitCode {
    exit_code(run_cni(Path::new(args::API_SOCKET)))
}

fn exit_code(result: Result<(), Failure>) -> ExitCode {
    result.map_or_else(|failure| failure.report(), |()| ExitCode::SUCCESS)
}

fn run_cni(api: &Path) -> Result<(), Failure> {
    log::start();
    print_reply(cni::run(api))
}

/// Parses the command line. On a usage error, exits the process with code 2.
fn parse_arguments(commit: Option<&str>) -> Arguments {
    let commit = commit.map_or_else(String::new, |commit| format!(" ({commit})"));
    let version: &str = format!("{}{commit}", env!("CARGO_PKG_VERSION")).leak();
    let argv = argv();
    let mut command = Arguments::command().version(version);
    // `-h` keeps clap's plain list, which scripts can parse.
    if !argv.iter().any(|argument| argument == "-h") {
        command = help::with_groups(command);
    }
    let matches = command.get_matches_from(argv);
    Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

/// The process's arguments. If netavark has invoked heddle through its plugin link, the `netavark`
/// subcommand is inserted.
fn argv() -> Vec<OsString> {
    let mut argv: Vec<OsString> = env::args_os().collect();
    let is_flag = |argument: &OsString| argument.as_encoded_bytes().starts_with(b"-");
    match argv.get(1) {
        // Both heddle and netavark have a `setup` command; only netavark's is followed by a network
        // namespace.
        Some(argument) if argument == "setup" && argv.get(2).is_none_or(is_flag) => {}
        Some(argument) if Netavark::NAMES.iter().any(|name| argument == name) => {
            argv.insert(1, "netavark".into());
        }
        _ => {}
    }
    argv
}

fn run(arguments: Arguments) -> Result<(), Failure> {
    let connect = || Client::new(&arguments.api).map_err(Failure::from);
    match arguments.command {
        Command::Run { config, take_over } => {
            log::start();
            let config = config.map_or_else(setup::default_config_path, Ok)?;
            Ok(crate::run::run(&config, take_over)?)
        }
        Command::Setup(options) => setup::run(&options),
        Command::Uninstall(options) => uninstall::run(&options),
        Command::Status { json } => status::run(&connect()?, json),
        Command::Check { config } => print(check::check(&config)?),
        Command::Fingerprint { config, replace } => fingerprint::run(config.as_deref(), replace),
        Command::Doctor(options) => doctor::run(&arguments.api, &options),
        Command::Lab(options) => lab::run(options),
        Command::Replay(options) => replay::run(options),
        Command::Show(options) => show::run(&connect()?, &options),
        Command::Top(options) => top::run(&connect()?, &options),
        Command::Trace(options) => trace::run(&connect()?, &options),
        Command::Observe(options) => observe::run(&connect()?, &options),
        Command::Policy(command) => observe::run_policy(&connect()?, &command),
        Command::Explain(options) => explain::run(connect, options),
        Command::Capture(options) => capture::run(&connect()?, &options),
        Command::Reload(options) => reload::run(&connect()?, &options),
        Command::Confirm => reload::confirm(&connect()?),
        Command::Export { secrets } => export::run(&connect()?, secrets),
        Command::Drain { timeout } => drain::drain(&connect()?, timeout.duration()),
        Command::Activate => drain::activate(&connect()?),
        Command::Stop { detach, config } => stop::run(&arguments.api, detach, config.as_deref()),
        Command::Upgrade { binary, json } => control::upgrade(&connect()?, binary, json),
        Command::Network(command) => objects::run(&connect()?, command),
        Command::Endpoint(command) => objects::run(&connect()?, command),
        Command::Guest(command) => guest::run(&connect()?, command),
        Command::Peer(command) => objects::run(&connect()?, command),
        Command::Remote(command) => objects::run_remote(&connect()?, command),
        Command::Service(command) => objects::run_service(&connect()?, command),
        Command::Cluster(command) => cluster::run(&connect()?, command),
        Command::DockerPlugin { managed: Some(directory), state, .. } => {
            Ok(docker::managed::write(&directory, &arguments.api, &state.join("swarm"))?)
        }
        Command::DockerPlugin { socket, state, swarm, managed: None } => {
            log::start();
            let scope = if swarm { Scope::Swarm } else { Scope::Local };
            Ok(docker::run(&arguments.api, &socket, &state, scope)?)
        }
        Command::Cni => run_cni(&arguments.api),
        Command::Netavark(command) => {
            log::start();
            print_reply(cni::netavark::run(&arguments.api, &command))
        }
        Command::Perf(Perf::Pipeline(options)) => perf::run_pipeline(options),
        Command::Perf(Perf::Search(options)) => search::run(&options),
        Command::Perf(Perf::Rfc2544(options)) => rfc2544::run(&options),
        Command::Perf(Perf::Compare(options)) => perf::run_compare(options),
        Command::Perf(Perf::Limits(options)) => perf::run_limits(options),
        Command::Perf(Perf::Deadlines(options)) => perf::run_deadlines(options),
        Command::Perf(Perf::Chart { report }) => perf::print_chart(&report),
        Command::Perf(Perf::Diff(options)) => perf::print_diff(&options),
        Command::Gen(options) => generate::run(&options),
        Command::Perf(Perf::Reflect(options)) => generate::run_reflector(&options),
        Command::Contract(contract) => contracts::run(&contract),
    }
}
