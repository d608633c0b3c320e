//! The current binary starts from state directories that earlier releases wrote.

use redb::{
    Database, ReadOnlyDatabase, ReadableDatabase, ReadableTableMetadata, TableDefinition,
    TableHandle,
};

use super::hosts::{Host, HostPair, Objects, retry};
use super::release::fixtures_named;
use super::*;

/// The tables that keep rows when no object is left: the format number, and addresses in
/// quarantine.
const NEVER_EMPTY_TABLES: [&str; 2] = ["heddle.redb meta", "heddle.redb leases"];
/// These files are removed with the last port of kind `device`, and with the last routed site.
const BOOT_SCRIPTS: [&str; 2] = ["isolated-by-name", "unreachable-routes"];

test_each_release! {
    a_standalone_host_keeps_its_objects_and_can_remove_them,
    a_manager_keeps_its_cluster_and_exports_every_metric,
    a_raft_snapshot_keeps_its_keys,
    every_configuration_key_is_accepted,
}

fn every_configuration_key_is_accepted(release: &Release) {
    release.check_configuration(&heddle());
}

fn a_standalone_host_keeps_its_objects_and_can_remove_them(release: &Release) {
    let pair = HostPair::new(release);
    let mut old_contents = unpack(release, "standalone", &pair);
    let host = start(release, "standalone", &pair);
    host.remove_objects();
    host.stop();

    // Leftover rows would show that the current binary does not know one of the released database
    // tables.
    let new_contents = Contents::of(&pair.state_dir());
    for script in BOOT_SCRIPTS {
        assert!(!new_contents.files.contains(script), "{script} remains");
        old_contents.files.remove(script);
    }
    new_contents.assert_nothing_renamed(&old_contents);
    for (table, rows) in &old_contents.tables {
        assert!(*rows > 0, "the fixture has no row in {table}");
        let may_keep_rows = NEVER_EMPTY_TABLES.contains(&table.as_str());
        assert!(may_keep_rows || new_contents.tables[table] == 0, "{table} keeps rows");
    }
}

fn a_manager_keeps_its_cluster_and_exports_every_metric(release: &Release) {
    let pair = HostPair::new(release);
    let old_contents = unpack(release, "manager", &pair);
    let host = start(release, "manager", &pair);
    let log = pair.first_log();
    assert!(!log.contains("cannot read"), "{log}");
    if fs::remove_file(pair.state_dir().join(base::state_files::CLOSED_NETWORKS.name)).is_ok() {
        host.run("reload");
    }
    let token = fs::read_to_string(release.fixture("manager-token.txt")).unwrap();
    assert_eq!(host.token(), token.trim());
    // Only the last release has a list.
    let check_metrics = |current: &Names| match release.fixture("metrics.txt").exists() {
        true => check_names(&released_names(release, "metrics.txt"), current),
        false => Ok(()),
    };
    let (_, _second) = pair.metrics_in_use(&host, token.trim(), check_metrics);
    // Rewrites docker.json. The cluster's files were rewritten when the second host joined.
    host.call_plugin("NetworkDriver.CreateNetwork", &json!({ "NetworkID": "fedcba9876543210" }));
    host.stop();

    let new_contents = Contents::of(&pair.state_dir());
    new_contents.assert_nothing_renamed(&old_contents);
    // The cached endpoint of the release's second host expires during a slow run. The host that has
    // joined has one of the same name.
    let [released, current] = [old_contents, new_contents]
        .map(|contents| contents.keys.iter().map(|key| without_host_id(key)).collect());
    assert_names(&released, &current);
}

/// Removes the ID from the key of a cached endpoint, as in `hosts.remotes.1/client`.
fn without_host_id(key: &str) -> String {
    let Some((path, remote)) = key.split_once(".remotes.") else { return key.to_owned() };
    format!("{path}.remotes.{}", remote.trim_start_matches(|c: char| c.is_ascii_digit()))
}

/// A manager without a Raft snapshot replays its log and takes a new snapshot, which has the JSON
/// keys of the current version.
fn a_raft_snapshot_keeps_its_keys(release: &Release) {
    let pair = HostPair::new(release);
    unpack(release, "manager", &pair);
    let old_snapshot = remove_snapshot(&pair).unwrap();
    let new_snapshot = retry("a new snapshot", || {
        let host = pair.start_first(&heddle());
        host.token();
        // The manager checks once a second whether it has a snapshot, and locks the database while
        // it runs.
        thread::sleep(Duration::from_millis(1200));
        host.stop();
        remove_snapshot(&pair).ok_or_else(|| "there is none".to_owned())
    });
    // These keys are ignored, because they depend on each host's last request and on the addresses
    // in quarantine.
    let is_stable_key = |key: &String| !key.contains(".answers.") && !key.contains(".rests_until.");
    let [released, current] = [old_snapshot, new_snapshot].map(|snapshot| {
        let keys = interface::key_paths(&snapshot, "snapshot").into_iter().filter(is_stable_key);
        keys.map(|key| key.replace(|c: char| c.is_ascii_digit(), "")).collect()
    });
    assert_names(&released, &current);
}

/// The stored name has expired, like everything in the fixtures, so the test postpones that.
#[test]
fn a_name_that_0_4_has_resolved_still_allows_its_address() {
    let release = Release::load("41a8d0e2");
    let pair = HostPair::new(&release);
    unpack(&release, "standalone", &pair);
    let file = pair.state_dir().join("resolved").join(guest::NAME);
    let line = fs::read_to_string(&file).unwrap();
    let (_expiry, address_and_name) = line.split_once(' ').unwrap();
    fs::write(&file, format!("{} {address_and_name}", u32::MAX)).unwrap();
    let host = start(&release, "standalone", &pair);
    let explain = |address| host.run(&format!("explain tcp {} {address}:443", guest::NAME));
    assert_contains(&explain(guest::SITE_ADDRESS), "rule 1 of the endpoint allows it");
    assert_contains(&explain(Ipv4Addr::new(203, 0, 113, 3)), "no rule allows it");
}

/// The host's rules for the shared link do not match a network's own device.
#[test]
fn networks_that_0_2_left_on_the_shared_link_are_closed_until_the_user_opens_them() {
    let release = Release::load("713f164");
    let pair = HostPair::new(&release);
    unpack(&release, "standalone", &pair);
    let file = pair.state_dir().join(base::state_files::CLOSED_NETWORKS.name);
    let is_closed = |host: &Host<'_>| host.run("status --json").contains("it has no egress");
    start(&release, "standalone", &pair).stop();
    let host = start(&release, "standalone", &pair);
    assert!(is_closed(&host), "a restart has opened them");
    assert!(!pair.has_egress());
    fs::remove_file(file).unwrap();
    host.run("reload");
    assert!(!is_closed(&host));
    wait_until("the network has egress", || pair.has_egress());
}

/// A later version must open every file, so each needs a sample.
#[test]
fn an_archive_has_each_state_file() {
    let archived = archived_names();
    let missing = base::state_files::NAMES.iter().filter(|name| !archived.contains(**name));
    assert_eq!(Vec::from_iter(missing), [&""; 0], "add them to tests/released/unreleased/samples");
}

#[test]
fn the_files_of_no_archive_are_read_too() {
    let release = Release::load("c7ca9f23");
    let pair = HostPair::new(&release);
    unpack(&release, "standalone", &pair);
    for samples in fixtures_named("samples") {
        stdout_of(Command::new("cp").arg("-rT").arg(samples).arg(pair.state_dir()));
    }
    start(&release, "standalone", &pair).stop();
    assert!(!pair.first_log().contains("cannot read"), "{}", pair.first_log());
}

/// The files and tables in the samples, and in the archives of the releases since 0.6.0.
fn archived_names() -> Names {
    let mut names: Names =
        fixtures_named("samples").flat_map(|samples| Contents::of(&samples).files).collect();
    let archives = fixtures_named("machines.txt").flat_map(|script| {
        ["standalone", "manager", "host-a", "host-b", "host-c"]
            .map(|name| script.with_file_name(format!("{name}.tar.gz")))
    });
    for archive in archives {
        let directory = tempfile::tempdir().unwrap();
        stdout_of(Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(directory.path()));
        // A machine's databases were open, so they cannot be read without a repair.
        if let Ok(files) = fs::read_dir(directory.path().join("var/lib/heddle")) {
            names.extend(files.map(|file| file.unwrap().file_name().into_string().unwrap()));
        } else {
            let Contents { files, tables, .. } = Contents::of(directory.path());
            names.extend(files.into_iter().chain(tables.into_keys()));
        }
    }
    names
}

fn remove_snapshot(pair: &HostPair) -> Option<Value> {
    let database = Database::open(pair.state_dir().join("managers.redb")).unwrap();
    let transaction = database.begin_write().unwrap();
    let mut table = transaction.open_table(TableDefinition::<&str, &[u8]>::new("rest")).unwrap();
    let row = table.remove("snapshot").unwrap();
    let snapshot = row.map(|json| serde_json::from_slice(json.value()).unwrap());
    drop(table);
    transaction.commit().unwrap();
    snapshot
}

fn unpack(release: &Release, name: &str, pair: &HostPair) -> Contents {
    fs::create_dir(pair.state_dir()).unwrap();
    let archive = release.fixture(&format!("{name}.tar.gz"));
    stdout_of(Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(pair.state_dir()));
    let contents = Contents::of(&pair.state_dir());
    // After a reboot, a start would discard some files without reading them.
    let boot_id = fs::read("/proc/sys/kernel/random/boot_id").unwrap();
    fs::write(pair.state_dir().join("boot_id"), boot_id).unwrap();
    contents
}

/// Starts the current binary, and waits until its API returns the same objects as the released
/// binary did.
fn start<'s>(release: &Release, name: &str, pair: &'s HostPair) -> Host<'s> {
    let released = fs::read_to_string(release.fixture(&format!("{name}.json"))).unwrap();
    let released: Objects = serde_json::from_str(&released).unwrap();
    let host = pair.start_first(&heddle());
    retry("the objects", || check_objects(&released, &host.fetch_objects()?));
    host
}

#[derive(Default)]
struct Contents {
    files: Names,
    /// The number of rows of each `FILE TABLE`.
    tables: BTreeMap<String, u64>,
    /// The keys in the JSON files. They are compared explicitly, because a renamed key with a
    /// default value would still parse.
    keys: Names,
}

impl Contents {
    fn of(directory: &Path) -> Self {
        let mut contents = Self::default();
        for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
            let file = entry.file_name().into_string().unwrap();
            if file.ends_with(".redb") {
                let database = ReadOnlyDatabase::open(entry.path()).unwrap();
                let transaction = database.begin_read().unwrap();
                for table in transaction.list_tables().unwrap() {
                    let name = format!("{file} {}", table.name());
                    let rows = transaction.open_untyped_table(table).unwrap().len().unwrap();
                    contents.tables.insert(name, rows);
                }
            } else if file.ends_with(".json") {
                let document = serde_json::from_slice(&fs::read(entry.path()).unwrap()).unwrap();
                contents.keys.extend(interface::key_paths(&document, &file));
            }
            contents.files.insert(file);
        }
        contents
    }

    fn assert_nothing_renamed(&self, released: &Self) {
        let names_of = |state: &Self| -> Names {
            state.files.iter().chain(state.tables.keys()).cloned().collect()
        };
        assert_names(&names_of(released), &names_of(self));
        let archived = archived_names();
        let unknown: Vec<_> = names_of(self).difference(&archived).cloned().collect();
        assert!(unknown.is_empty(), "renamed, or in no archive of tests/released: {unknown:?}");
    }
}
