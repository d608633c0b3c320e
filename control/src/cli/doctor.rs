//! `heddle doctor`: gets the setup from the running daemon or from a configuration file, runs the
//! checks and prints them.

use std::io::ErrorKind;
use std::path::Path;

use api::{DoctorInput, ProbedPaths};
use client::Client;
use config::Configuration;
use doctor::{Check, Daemon, Node, Pollers, Report, Setup, SpoofingEndpoint, Status};
use hyper::Method;
use protocols::path_probe::{self, PathResult};
use serde_json::json;

use super::args::{API_SOCKET, CONFIG_PATH, Doctor};
use super::service::Service;
use super::{Failure, print, print_json};

pub(super) fn run(api: &Path, options: &Doctor) -> Result<(), Failure> {
    let mut checks = Vec::new();
    if !options.card.is_empty() {
        checks = check_generator_cards(options)?;
    } else if let Some((setup, daemon)) = load_setup(api, options.config.as_deref(), &mut checks)? {
        let results = doctor::run(&setup, &daemon);
        checks.extend(results.map_err(|error| Failure::failed(format!("cannot check: {error}")))?);
    }
    if !options.json {
        use_display_names(&Client::new(api)?, &mut checks);
    }
    let report = Report { checks };
    let print_result = match (options.json, options.all) {
        (true, _) => print_json(&json!(report)),
        (false, true) => print(format!("{report:#}")),
        (false, false) => print(&report),
    };
    // Failed checks must give a failure exit code even if the reader closed standard output early.
    match print_result {
        Err(error) if error != Failure::enough() => Err(error),
        _ if report.count(Status::Failed) > 0 => Err(Failure::shown()),
        _ => Ok(()),
    }
}

fn check_generator_cards(options: &Doctor) -> Result<Vec<Check>, Failure> {
    let mut netlink = netdev::netlink::Netlink::open().map_err(Failure::from_error)?;
    for name in &options.card {
        let link = netlink.link(name).map_err(Failure::from_error)?;
        link.ok_or_else(|| Failure::wrong(format!("there is no device {name:?}")))?;
    }
    let default = [super::generate::last_core()?];
    let cores = if options.cores.is_empty() { &default[..] } else { &options.cores };
    let checks =
        doctor::check_cards(options.card.iter().map(String::as_str), Pollers::Generator(cores));
    if checks.is_empty() {
        let reason = "virtual devices have no settings to check";
        return Ok(vec![Check::new("card", options.card.join(", ")).skip(reason)]);
    }
    Ok(checks)
}

/// The failures and warnings that can be found at once.
pub(super) fn problems_without_probes(client: &Client) -> Result<Vec<Check>, client::Error> {
    let input: DoctorInput = serde_json::from_value(client.fetch(DOCTOR_PATH)?)?;
    let mut checks = check_objects(client, &input)?;
    if input.setup.netns == Setup::current_netns() {
        checks.extend(doctor::run_without_probes(&input.setup, &Daemon::Running(Ok(Vec::new()))));
    }
    checks.retain(Check::is_problem);
    use_display_names(client, &mut checks);
    Ok(checks)
}

fn use_display_names(client: &Client, checks: &mut [Check]) {
    let names = super::names::fetch(client);
    for check in checks {
        check.rename(|text| names.replace(text));
    }
}

/// Loads the setup to check from the daemon or a configuration file, and reports that source in
/// `checks`. `None` if there is no setup.
fn load_setup(
    api: &Path,
    file: Option<&Path>,
    checks: &mut Vec<Check>,
) -> Result<Option<(Setup, Daemon)>, Failure> {
    let error = match query_daemon(api, checks) {
        Ok(input) => return Ok(input),
        Err(error) => error,
    };
    let path = file.unwrap_or(Path::new(CONFIG_PATH));
    let file_check = Check::new("config", path.display());
    let (config, file_check, is_assumed) = match std::fs::File::open(path) {
        Err(error) if file.is_none() => {
            let reason = format!("{error}; assuming defaults and the default route's device");
            (doctor::assumed_configuration(), file_check.skip(reason), true)
        }
        _ => {
            let detail = "valid; objects created at run time are checked only while heddle runs";
            (Configuration::load(path)?, file_check.ok(detail), false)
        }
    };
    let (api, error) = match is_not_running(&error) && !is_assumed && config.host.api != api {
        true => match query_daemon(&config.host.api, checks) {
            Ok(input) => return Ok(input),
            Err(error) => (&*config.host.api, error),
        },
        false => (api, error),
    };
    let is_installed_daemon =
        api == Path::new(API_SOCKET) || (path == Path::new(CONFIG_PATH) && !is_assumed);
    let service = is_installed_daemon.then(Service::query).flatten();
    checks.push(check_unavailable_daemon(api, &error, service));
    let model = match doctor::plan_first_start(&config) {
        Ok(model) => model,
        Err(errors) => {
            let fix = "correct the file; heddle does not start with it on this host";
            checks.extend(errors.iter().map(|error| file_check.clone().fail(error, fix)));
            return Ok(None);
        }
    };
    checks.push(file_check);
    checks.extend(doctor::check_bridge_acls(&model));
    checks.extend(check_node(Ok(Node::of_host(&config.host, None)), &doctor::PluginSetup::Done));
    let daemon_state = match is_not_running(&error) {
        true => Daemon::Stopped(path_probe::Path::all(&model)),
        false => Daemon::Inaccessible,
    };
    let setup = Setup::predict(&config, &model, is_assumed).map_err(Failure::from_error)?;
    if !is_assumed {
        checks.extend(doctor::check_used_cards(
            &setup,
            Pollers::Workers(&switch::cores::choose_cpus(&config)),
        ));
    }
    Ok(Some((setup, daemon_state)))
}

/// Fetches the setup to check, and the results of path probes, from the running daemon at `api`.
fn query_daemon(
    api: &Path,
    checks: &mut Vec<Check>,
) -> Result<Option<(Setup, Daemon)>, client::Error> {
    let client = Client::new(api)?;
    let check = Check::new("daemon", api.display());
    let input: DoctorInput = serde_json::from_value(client.fetch(DOCTOR_PATH)?)?;
    if input.setup.netns != Setup::current_netns() {
        checks.push(check.fail("runs in another network namespace", "run `heddle doctor` there"));
        return Ok(None);
    }
    checks.push(check.ok("running; its objects are checked in place of the file"));
    checks.extend(check_objects(&client, &input)?);
    if !input.worker_cpus.is_empty() {
        checks.extend(doctor::check_used_cards(&input.setup, Pollers::Workers(&input.worker_cpus)));
    }
    let paths = probe_paths(&client).map_err(|error| format!("cannot send probes: {error}"));
    Ok(Some((input.setup, Daemon::Running(paths))))
}

fn check_objects(client: &Client, input: &DoctorInput) -> Result<Vec<Check>, client::Error> {
    let mut checks = input.device_warnings.clone();
    checks.extend(input.spoofing.iter().map(SpoofingEndpoint::check));
    checks.extend(input.unserved.clone());
    let node = fetch_node(client);
    let swarm_checks = match &node {
        Ok(node) => doctor::check_swarm_networks(client, node)?,
        Err(_) => Vec::new(),
    };
    let plugin_checks = node.as_ref().map(|node| super::swarm_plugin::check(client, node));
    let plugin_checks = plugin_checks.unwrap_or_default();
    checks.extend(check_node(node, &input.plugin));
    checks.extend(plugin_checks);
    checks.extend(super::install::check());
    checks.extend(doctor::check_docker_networks(client)?);
    checks.extend(swarm_checks);
    Ok(checks)
}

pub(super) fn fetch_node(client: &Client) -> Result<Node, client::Error> {
    Ok(serde_json::from_value(client.fetch("/v1/cluster/health")?)?)
}

fn check_node(node: Result<Node, client::Error>, plugin: &doctor::PluginSetup) -> Vec<Check> {
    let checks = node.map_err(|error| error.to_string());
    let checks =
        checks.and_then(|node| node.check_during(plugin).map_err(|error| error.to_string()));
    checks.unwrap_or_else(|reason| vec![Check::new("membership", "this host").skip(reason)])
}

fn probe_paths(client: &Client) -> Result<Vec<PathResult>, client::Error> {
    Ok(serde_json::from_value::<ProbedPaths>(client.call(Method::POST, DOCTOR_PATH, None)?)?.paths)
}

fn check_unavailable_daemon(api: &Path, error: &client::Error, service: Option<Service>) -> Check {
    let check = Check::new("daemon", api.display());
    match error {
        _ if is_not_running(error) => match service.as_ref().and_then(Service::reason_to_run) {
            Some(reason) => check.fail(
                format!("not running, and {reason}"),
                "see `journalctl -u heddle`, and run `systemctl restart heddle`",
            ),
            None => check.skip("not running"),
        },
        client::Error::Unreachable { .. } => check.skip(error),
        client::Error::Rejected { status, .. } if *status == hyper::StatusCode::FORBIDDEN => {
            check.skip(error)
        }
        _ => check.fail(error, "see `journalctl -u heddle`"),
    }
}

fn is_not_running(error: &client::Error) -> bool {
    matches!(error, client::Error::Unreachable { source, .. }
        if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
}

const DOCTOR_PATH: &str = "/v1/doctor";
