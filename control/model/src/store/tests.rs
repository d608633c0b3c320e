//! Tests of the state file, including durability when the writing process is killed.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use serde_json::json;

use super::*;

/// The environment variable that makes the test binary act as the writer child process. Its value
/// is the state directory.
const WRITER_DIR_VAR: &str = "HEDDLE_TEST_STORE_WRITER";

/// An empty store in a directory that is removed on drop.
fn new_store() -> (tempfile::TempDir, Store) {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    (directory, store)
}

fn lease(network: &str, address: &str, owner: &str, quarantine_end: Option<u64>) -> Record {
    let rests_until = quarantine_end.map(Duration::from_secs);
    let lease = Some(Lease { owner: owner.to_owned(), rests_until });
    Record { network: network.to_owned(), address: address.parse().unwrap(), lease }
}

#[test]
fn leases_and_objects_survive_reopening() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state/of/heddle");
    let leases = vec![
        lease("lan", "10.0.9.2", "a", None),
        lease("lan", "10.0.9.3", "b", Some(1_800_000_000)),
        lease("web", "fd00:9::2", "a", None),
    ];
    let network = Stored::Network(json!({ "name": "web", "driver": "bridge" }));
    let endpoint = Stored::Endpoint(json!({ "name": "web", "network": "web" }));
    let edits = [Edit::Put(network.clone()), Edit::Put(endpoint.clone())];
    Store::open(&path).unwrap().write(&leases, &edits).unwrap();
    let mut store = Store::open(&path).unwrap();
    let objects = vec![network, endpoint.clone()];
    let expected = State { leases: leases.clone(), objects, ..State::default() };
    assert_eq!(store.load().unwrap(), expected);

    let deletion = Record { lease: None, ..leases[1].clone() };
    store.write(&[deletion], &[Edit::RemoveNetwork("web".into())]).unwrap();
    let state = store.load().unwrap();
    assert_eq!(state.leases, [leases[0].clone(), leases[2].clone()]);
    assert_eq!(state.objects, [endpoint]);
}

#[test]
fn selectors_are_stored_outside_the_endpoint_body_in_a_private_file() {
    let (directory, mut store) = new_store();
    let endpoint = Stored::Endpoint(json!({ "name": "a", "selectors": ["web.app._label"] }));
    store.write(&[], &[Edit::Put(endpoint.clone())]).unwrap();
    let values = |store: &Store, table: TableDefinition<'_, &str, &str>| {
        store.read(|read| read_rows(read, table, |_, value| Ok(value.to_owned()))).unwrap()
    };
    assert_eq!(values(&store, ENDPOINTS), [r#"{"name":"a"}"#]);
    drop(store);

    let path = directory.path().join(FILE_NAME);
    fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
    let mut store = Store::open(directory.path()).unwrap();
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(store.load().unwrap().objects, [endpoint]);
    store.write(&[], &[Edit::RemoveEndpoint("a".into())]).unwrap();
    assert!(values(&store, SELECTORS).is_empty());
}

#[test]
fn removing_an_old_device_record_keeps_a_newer_one_of_the_same_name() {
    let (_directory, mut store) = new_store();
    let location = |name: &str, alias: &str| {
        let (netns, name, alias) = ("web-1".into(), name.to_owned(), alias.to_owned());
        DeviceLocation { netns, name, alias }
    };
    let (old_eth0, eth1, new_eth0) =
        (location("eth0", "a"), location("eth1", "a"), location("eth0", "b"));
    store.write(&[], &[Edit::AddDevice(old_eth0.clone()), Edit::AddDevice(eth1.clone())]).unwrap();
    assert_eq!(store.load().unwrap().sites, [old_eth0.clone(), eth1.clone()]);
    store.write(&[], &[Edit::AddDevice(new_eth0.clone())]).unwrap();
    store.write(&[], &[Edit::RemoveDevice(old_eth0), Edit::RemoveDevice(eth1)]).unwrap();
    assert_eq!(store.load().unwrap().sites, [new_eth0]);
}

#[test]
fn published_ports_survive_reopening() {
    let (directory, mut store) = new_store();
    assert_eq!(store.load().unwrap().published, []);
    let listener_key = |service: &str| (service.to_owned(), 6, 80);
    let publish = |service: &str, port: Option<u16>| {
        Edit::Publish(PublishedRecord { listener: listener_key(service), port })
    };
    store.write(&[], &[publish("a", Some(30_067)), publish("b", Some(30_257))]).unwrap();
    store.write(&[], &[publish("a", None)]).unwrap();
    drop(store);
    let store = Store::open(directory.path()).unwrap();
    assert_eq!(store.load().unwrap().published, [(listener_key("b"), 30_257)]);
}

#[test]
fn vnis_survive_reopening_and_an_invalid_vni_is_reported_as_corruption() {
    let (directory, mut store) = new_store();
    assert_eq!(store.load().unwrap().vnis, []);
    let set_vni = |network: &str, vni: Option<u32>| {
        Edit::Number(VniRecord { network: network.to_owned(), vni: vni.and_then(Vni::new) })
    };
    store.write(&[], &[set_vni("x", Some(4096)), set_vni("y", Some(0x00ff_ffff))]).unwrap();
    store.write(&[], &[set_vni("x", None), set_vni("z", None)]).unwrap();
    drop(store);
    let store = Store::open(directory.path()).unwrap();
    assert_eq!(store.load().unwrap().vnis, [("y".to_owned(), Vni::new(0x00ff_ffff).unwrap())]);
    store.transaction(|write| Ok(write.open_table(VNIS)?.insert("x", 1 << 24).map(drop)?)).unwrap();
    std::assert_matches!(store.load(), Err(Error::Corrupt { .. }));
}

#[test]
fn second_open_fails_while_the_file_is_in_use() {
    let (directory, _store) = new_store();
    std::assert_matches!(Store::open(directory.path()), Err(Error::InUse { .. }));
}

#[test]
fn state_file_of_a_newer_format_is_rejected() {
    let (directory, store) = new_store();
    store.transaction(|write| Ok(write.open_table(META)?.insert("format", 7).map(drop)?)).unwrap();
    drop(store);
    let error = Store::open(directory.path()).unwrap_err();
    std::assert_matches!(error, Error::Newer { found: 7, .. });
    assert!(error.to_string().contains(FILE_NAME));
}

#[test]
fn non_database_file_is_reported_as_corrupt() {
    let directory = tempfile::tempdir().unwrap();
    for content in [&b"not a database"[..], &[0; 4_096], &[0xff; 65_537]] {
        fs::write(directory.path().join(FILE_NAME), content).unwrap();
        let error = Store::open(directory.path()).unwrap_err();
        std::assert_matches!(error, Error::Corrupt { .. });
        assert!(error.to_string().contains(FILE_NAME));
    }
}

/// A flipped bit is either detected, or in an unused part of the file.
#[test]
fn bit_flips_in_the_state_file_never_cause_a_partial_load() {
    let (directory, mut store) = new_store();
    let leases: Vec<Record> =
        (2..69).map(|host| lease("lan", &format!("10.0.9.{host}"), "owner", None)).collect();
    store.write(&leases, &[]).unwrap();
    drop(store);
    let path = directory.path().join(FILE_NAME);
    let original = fs::read(&path).unwrap();
    let nonzero_offsets: Vec<usize> =
        (0..original.len()).filter(|&offset| original[offset] != 0).collect();
    let mut rejection_count = 0;
    for &offset in nonzero_offsets.iter().step_by(nonzero_offsets.len().div_ceil(67)) {
        let mut damaged_file = original.clone();
        damaged_file[offset] ^= 0x40;
        fs::write(&path, &damaged_file).unwrap();
        match Store::open(directory.path()).and_then(|store| store.load()) {
            Ok(state) => assert_eq!(state.leases.len(), leases.len(), "byte {offset}"),
            Err(error) => {
                assert!(error.to_string().contains(FILE_NAME), "byte {offset}: {error}");
                rejection_count += 1;
            }
        }
    }
    assert!(rejection_count > 0);
}

/// The child process writes until it is killed. The parent kills children at different moments, and
/// checks that every acknowledged write is stored.
#[test]
fn a_killed_writer_loses_nothing_acknowledged() {
    if let Some(directory) = std::env::var_os(WRITER_DIR_VAR) {
        return write_until_killed(Path::new(&directory));
    }
    let directory = tempfile::tempdir().unwrap();
    let mut acknowledged = BTreeSet::new();
    for round in 1..=5 {
        acknowledged.extend(kill_writer_after(directory.path(), round * 7));
        let state = Store::open(directory.path()).unwrap().load().unwrap();
        let leases: BTreeSet<u64> =
            state.leases.iter().map(|r| r.lease.as_ref().unwrap().owner.parse().unwrap()).collect();
        let objects: BTreeSet<u64> =
            state.objects.iter().map(|stored| stored.name().parse().unwrap()).collect();
        assert!(acknowledged.is_subset(&leases), "round {round}");
        // Each transaction writes one lease and one object, so the two sets are equal if
        // transactions are atomic.
        assert_eq!(leases, objects);
    }
    assert!(acknowledged.len() >= 7 + 14 + 21 + 28 + 35);
}

/// Starts a writer process, kills it after `count` acknowledged writes, and returns the numbers of
/// all writes that it acknowledged.
fn kill_writer_after(directory: &Path, count: usize) -> Vec<u64> {
    let test_name = "store::tests::a_killed_writer_loses_nothing_acknowledged";
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args([test_name, "--exact", "--nocapture", "--test-threads=1"])
        .env(WRITER_DIR_VAR, directory)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut next_ack =
        || lines.find_map(|line| Some(line.ok()?.rsplit_once("stored ")?.1.parse().ok()));
    let mut acknowledged: Vec<u64> = (0..count).filter_map(|_| next_ack().flatten()).collect();
    child.kill().unwrap();
    child.wait().unwrap();
    acknowledged.extend(std::iter::from_fn(|| next_ack().flatten()));
    acknowledged
}

fn write_until_killed(directory: &Path) {
    let mut store = Store::open(directory).unwrap();
    let first_number = u64::try_from(store.load().unwrap().leases.len()).unwrap();
    // The loop is bounded, so that this process ends even if the parent fails to kill it.
    for number in first_number..first_number + 100_000 {
        let owner = number.to_string();
        let address = std::net::Ipv6Addr::from_bits((0xfd << 120) | u128::from(number));
        let object = Stored::Network(json!({ "name": owner }));
        let record = lease("lan", &address.to_string(), &owner, None);
        store.write(&[record], &[Edit::Put(object)]).unwrap();
        let mut stdout = std::io::stdout().lock();
        if writeln!(stdout, "stored {number}").and_then(|()| stdout.flush()).is_err() {
            return;
        }
    }
}

#[test]
fn older_redb_file_format_is_not_reported_as_corruption() {
    let error = open_error(Path::new("state.redb"), DatabaseError::UpgradeRequired(2)).to_string();
    assert!(error.contains("format 2") && error.contains("keep the file"), "{error}");
    assert!(!error.contains("damaged"), "{error}");
}
