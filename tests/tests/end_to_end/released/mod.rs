//! Backward compatibility: the current binary must offer the interface of the last release, and
//! load the state of all. `tests/released/README.md` describes the fixtures.

/// For each release, declares a module `rRELEASE` with one test per listed function, which is
/// called with that [`Release`]. The prefix `since_0_6:` selects the releases that can
/// hand over to this version, and run beside it, and `last:` the newest.
macro_rules! test_each_release {
    (@ $release:ident $($(#[$attribute:meta])* $test:ident,)+) => {
        mod $release {
            $(
                #[test]
                $(#[$attribute])*
                fn $test() {
                    super::$test(&super::Release::load(&stringify!($release)[1..]));
                }
            )+
        }
    };
    (last: $($tests:tt)+) => {
        test_each_release!(@ rc7ca9f23 $($tests)+);
    };
    (since_0_6: $($tests:tt)+) => {
        test_each_release!(@ rfcd09af1 $($tests)+);
        test_each_release!(last: $($tests)+);
    };
    ($($tests:tt)+) => {
        test_each_release!(@ r147231e $($tests)+);
        test_each_release!(@ r713f164 $($tests)+);
        test_each_release!(@ r4d9e77fa $($tests)+);
        test_each_release!(@ r41a8d0e2 $($tests)+);
        test_each_release!(@ ree3e558c $($tests)+);
        test_each_release!(@ rae153416 $($tests)+);
        test_each_release!(since_0_6: $($tests)+);
    };
}

mod guest;
mod hosts;
mod interface;
mod lifecycle;
mod machines;
mod mixed;
mod release;
mod state;

use tests::prelude::*;

pub(crate) use hosts::retry;
use interface::Names;
use release::Release;

test_each_release! {
    last:
    every_command_and_flag_is_offered,
    every_configuration_key_is_in_the_schema,
    every_api_route_field_and_value_is_in_the_schema,
}

/// What the changelog lists as removed, and keys that a migration drops. Each is the start of a released name.
const REMOVED_NAMES: &str = include_str!("../../../released/removed.txt");

fn every_command_and_flag_is_offered(release: &Release) {
    assert_names(&released_names(release, "commands.txt"), &interface::cli_names(&heddle()));
}

/// Appending `--help` tests a flag or scenario without running it: clap rejects an unknown argument
/// before it handles `--help`.
#[test]
fn hidden_flags_and_lab_scenarios_are_accepted() {
    // The released binary passes this flag to the new process during an upgrade.
    stdout_of(Command::new(heddle()).args(["run", "--take-over", "1", "--help"]));
    for scenario in ["bridge", "ports", "overlay", "secure", "services", "cluster"] {
        stdout_of(Command::new(heddle()).args(["lab", scenario, "--help"]));
    }
}

fn every_configuration_key_is_in_the_schema(release: &Release) {
    compare_schema(release, "config");
}

fn every_api_route_field_and_value_is_in_the_schema(release: &Release) {
    compare_schema(release, "api");
}

fn compare_schema(release: &Release, name: &str) {
    let file = release.fixture(&format!("schema-{name}.json.gz"));
    let released_schema = stdout_of(Command::new("gzip").arg("-dc").arg(file));
    let current_schema = stdout_of(Command::new(heddle()).args(["schema", name]));
    let [released, current] = [released_schema, current_schema]
        .map(|text| interface::schema_names(&serde_json::from_str(&text).unwrap()));
    assert_names(&released, &current);
}

fn released_names(release: &Release, name: &str) -> Names {
    fs::read_to_string(release.fixture(name)).unwrap().lines().map(str::to_owned).collect()
}

/// Fails with the released names that are missing from the current binary.
fn check_names(released: &Names, current: &Names) -> Result<(), String> {
    assert!(!released.is_empty());
    let is_removed = |name: &str| REMOVED_NAMES.lines().any(|start| name.starts_with(start));
    let missing = released.difference(current).filter(|name| !is_removed(name));
    to_result(missing.map(|name| format!("{name} is gone")).collect())
}

/// Returns an error that lists where the current API responses differ from the released ones.
fn check_objects(released: &hosts::Objects, current: &hosts::Objects) -> Result<(), String> {
    let changes = released.iter().flat_map(|(route, old)| differences(old, &current[route], route));
    to_result(changes.collect())
}

/// Lists the incompatible differences between two responses. New keys are allowed. Lists may gain
/// items or change order in reports, but not in objects.
fn differences(released: &Value, current: &Value, path: &str) -> Vec<String> {
    match (released, current) {
        (Value::Object(old), Value::Object(new)) => {
            let diff_key = |(key, old)| match new.get(key) {
                Some(new) => differences(old, new, &format!("{path}.{key}")),
                None => vec![format!("{path}.{key} is gone")],
            };
            old.iter().flat_map(diff_key).collect()
        }
        (Value::Array(old), Value::Array(new)) if !is_object_route(path) => {
            let is_still_present =
                |old: &&Value| new.iter().any(|new| differences(old, new, path).is_empty());
            let missing = old.iter().filter(|old| !is_still_present(old));
            missing.map(|old| format!("{path} lacks {old}")).collect()
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            old.iter().zip(new).flat_map(|(old, new)| differences(old, new, path)).collect()
        }
        _ if released == current => Vec::new(),
        _ => vec![format!("{path} was {released} and is {current}")],
    }
}

fn is_object_route(path: &str) -> bool {
    let route = path.split('.').next();
    hosts::STORED_STATE_KEYS.iter().all(|(report, _)| route != Some(report))
}

fn to_result(changes: Vec<String>) -> Result<(), String> {
    let report = format!("differs from the release:\n{}", changes.join("\n"));
    if changes.is_empty() { Ok(()) } else { Err(report) }
}

#[track_caller]
fn assert_names(released: &Names, current: &Names) {
    check_names(released, current).unwrap_or_else(|report| panic!("{report}"));
}
