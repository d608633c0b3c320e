//! Tests of the tables as static security associations are added and removed at run time.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use config::Config;
use dataplane::ids::WorkerId;
use model::{Desired, Inventory};
use pipelines::tables::sa::OutboundSet;

use crate::compile::testing::{SEED, print_tables};
use crate::compile::*;
use crate::sa::static_keys::StaticSa;

const NOW: Duration = Duration::from_secs(1_800_000_000);

/// Two hosts on an encrypted and a clear network, of which the first has these associations: way and
/// index.
fn config(directory: &Path, sas: &[(&str, u32)]) -> Config {
    let mut text = String::from(
        "[underlay]\ndevice = \"eth0\"\naddress = \"192.0.2.11\"\n\
         [[peer]]\nname = \"b\"\naddress = \"192.0.2.12\"\n\
         [[network]]\nname = \"web\"\ndriver = \"overlay\"\nsubnets = [\"10.0.9.0/24\"]\n\
         encrypted = true\n\
         [[remote]]\nnetwork = \"web\"\npeer = \"b\"\naddress = \"10.0.9.70\"\n",
    );
    for (direction, spi) in sas {
        let file = directory.join(spi.to_string());
        std::fs::write(&file, format!("{spi:040x}")).unwrap();
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
        text += &format!(
            "[[sa]]\npeer = \"b\"\ndirection = \"{direction}\"\nspi = {spi}\nkey_file = \"{}\"\n",
            file.display()
        );
    }
    Config::parse(&text, "test").unwrap()
}

fn sealing(tables: &Tables, peer: PortId) -> &OutboundSet {
    let Role::Tunnel(tunnel) = &tables.port(peer).role else { panic!("a peer's row") };
    tunnel.sealing.as_ref().expect("keys to send by")
}

#[test]
fn associations_go_on_until_they_change() {
    let directory = tempfile::tempdir().unwrap();
    let config = |sas: &[(&str, u32)]| config(directory.path(), sas);
    let first = config(&[("out", 257), ("in", 258), ("in", 259)]);
    let plan = Inventory::default().plan(&Desired::new(&first, &[]).0, Duration::ZERO).unwrap();
    let (model, mut ways) = (plan.next.model(), PeerPaths::default());
    let peer = model.peers["b"].id;
    let mut tables = compile_all(model, &ways, SEED);
    let mut follow = |config: &Config, now| {
        let others = ways.secure(model, &StaticSa::load(config, 1).unwrap(), now);
        tables = reroute(&tables, &others, model, &ways);
        assert_eq!(print_tables(&tables), print_tables(&compile_all(model, &ways, SEED)));
        (others.is_empty(), tables.clone())
    };

    let (_, before) = follow(&first, NOW);
    assert_eq!(before.inbound.iter().count(), 2);
    assert_eq!(before.port(peer).mtu.bytes(), 1408);
    assert!(follow(&first, 2 * NOW).0, "nothing changed");

    let (_, after) = follow(&config(&[("in", 259), ("in", 260), ("out", 257)]), 2 * NOW);
    let spis =
        [258, 259, 260].map(|spi| after.inbound.find(dataplane::ids::Spi::new(spi).unwrap()));
    assert!(spis[0].is_none() && spis[2].is_some());
    let kept = before.inbound.find(spis[1].unwrap().spi).unwrap();
    assert!(Arc::ptr_eq(kept, spis[1].unwrap()), "a window that is in use stays");
    let [old, new] = [&before, &after].map(|tables| sealing(tables, peer).of(WorkerId(0)).unwrap());
    assert!(std::ptr::eq(old, new), "so does the count of a key");

    let gone = [Change::PeerRemoved(Arc::clone(&model.peers["b"]))];
    assert!(apply(&after, &gone, model, &ways).inbound.is_empty());
}

#[test]
fn an_ip_header_more_takes_its_place() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = config(directory.path(), &[("out", 257), ("in", 258)]);
    config.sas[0].tunnel = true;
    let plan = Inventory::default().plan(&Desired::new(&config, &[]).0, Duration::ZERO).unwrap();
    let (model, mut ways) = (plan.next.model(), PeerPaths::default());
    ways.secure(model, &StaticSa::load(&config, 1).unwrap(), NOW);
    let tables = compile_all(model, &ways, SEED);
    assert_eq!(tables.port(model.peers["b"].id).mtu.bytes(), 1408 - 20);
}
