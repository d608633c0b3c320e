//! The command line: parses arguments and dispatches to one module per command. Commands that need
//! the running daemon are clients of its API.

mod args;
mod capture;
mod check;
mod cluster;
mod cluster_maintenance;
mod contracts;
mod control;
mod doctor;
mod explain;
mod generate;
mod hosts;
mod lab;
mod log;
mod network_flags;
mod objects;
mod output;
mod perf;
mod replay;
mod search;
mod services;
mod setup;
mod show;
mod top;
mod trace;

use std::env;
use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;
use client::Client;
use plugins::cni;
use plugins::cni::netavark::Netavark;
use plugins::docker::{self, Scope};

pub use crate::failure::Failure;
use args::{Arguments, Command};
use output::{print, print_reply};
use perf::Perf;

/// Runs the process: reads its arguments, does what they say, and reports how it went.
pub fn main() -> ExitCode {
    // Wrong usage ends here, with the exit code 2.
    let arguments = Arguments::parse_from(words());
    match run(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

/// The command line. Container runtimes and netavark run a link to heddle, and leave the first word out.
fn words() -> Vec<OsString> {
    let mut words: Vec<OsString> = env::args_os().collect();
    let is_flag = |word: &OsString| word.as_encoded_bytes().starts_with(b"-");
    match words.get(1) {
        None if env::var_os(cni::COMMAND).is_some() => words.push("cni".into()),
        // netavark's `setup` has a namespace as its argument.
        Some(word) if word == "setup" && words[2..].iter().all(is_flag) => {}
        Some(word) if Netavark::NAMES.iter().any(|name| word == name) => {
            words.insert(1, "netavark".into());
        }
        _ => {}
    }
    words
}

fn run(arguments: Arguments) -> Result<(), Failure> {
    let heddle = || Client::new(&arguments.api).map_err(Failure::from);
    match arguments.command {
        Command::Run { config, take_over } => {
            log::start();
            let config = config.map_or_else(setup::default_file, Ok)?;
            Ok(crate::run::run(&config, take_over)?)
        }
        Command::Setup => setup::run(),
        Command::Check { config } => check::run(&config),
        Command::Doctor(options) => doctor::run(&arguments.api, &options),
        Command::Lab(options) => lab::run(options),
        Command::Replay(options) => replay::run(options),
        Command::Show(options) => show::run(&heddle()?, &options),
        Command::Top(options) => top::run(&heddle()?, &options),
        Command::Trace(options) => trace::run(&heddle()?, &options),
        Command::Explain(options) => explain::run(heddle, options),
        Command::Capture(options) => capture::run(&heddle()?, &options),
        Command::Reload { json } => control::reload(&heddle()?, json),
        Command::Stop { detach } => control::stop(&heddle()?, detach),
        Command::Upgrade { binary, json } => control::upgrade(&heddle()?, binary, json),
        Command::Network(command) => objects::run(&heddle()?, command),
        Command::Endpoint(command) => objects::run(&heddle()?, command),
        Command::Peer(command) => objects::run(&heddle()?, command),
        Command::Remote(command) => hosts::run(&heddle()?, command),
        Command::Service(command) => services::run(&heddle()?, command),
        Command::Cluster(command) => cluster::run(&heddle()?, command),
        Command::DockerPlugin { managed: Some(directory), state, .. } => {
            Ok(docker::managed::write(&directory, &arguments.api, &state.join("swarm"))?)
        }
        Command::DockerPlugin { socket, state, swarm, managed: None } => {
            log::start();
            let scope = if swarm { Scope::Swarm } else { Scope::Local };
            Ok(docker::run(&arguments.api, &socket, &state, scope)?)
        }
        Command::Cni => {
            log::start();
            print_reply(cni::run(&arguments.api))
        }
        Command::Netavark(command) => {
            log::start();
            print_reply(cni::netavark::run(&arguments.api, &command))
        }
        Command::Perf(Perf::Pipeline(options)) => perf::pipeline(options),
        Command::Perf(Perf::Search(options)) => search::run(&options),
        Command::Perf(Perf::Compare(options)) => perf::compare(options),
        Command::Perf(Perf::Limits(options)) => perf::limits(options),
        Command::Perf(Perf::Deadlines(options)) => perf::deadlines(options),
        Command::Perf(Perf::Diff(options)) => perf::diff(&options),
        Command::Perf(Perf::Gen(options)) => generate::run(&options),
        Command::Contract(contract) => contracts::run(&contract),
    }
}
