//! Tests of the tables as static security associations are added and removed at run time.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use dataplane::ids::WorkerId;

use super::*;
use crate::sa::static_keys::StaticSa;

const NOW: Duration = Duration::from_secs(1_800_000_000);

/// The configuration of a host with one peer on an encrypted network. `sas` lists its static SAs by
/// direction and SPI.
fn config(directory: &Path, sas: &[(&str, u32)]) -> Configuration {
    let mut text = String::from(
        "[underlay]\ndevice = \"eth0\"\naddress = \"192.0.2.11\"\n\
         [[peer]]\nname = \"b\"\naddress = \"192.0.2.12\"\n\
         [[network]]\nname = \"web\"\ndriver = \"overlay\"\nvni = 4096\nsubnets = [\"10.0.9.0/24\"]\n\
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
    Configuration::parse(&text, "test").unwrap()
}

#[test]
fn unchanged_static_sas_keep_their_state_across_reloads() {
    let directory = tempfile::tempdir().unwrap();
    let config = |sas: &[(&str, u32)]| config(directory.path(), sas);
    let first_config = config(&[("out", 257), ("in", 258), ("in", 259)]);
    let plan =
        Inventory::default().plan_all(&Desired::of(&first_config, &[]).0, Duration::ZERO).unwrap();
    let (model, mut paths) = (plan.next.objects(), PeerPaths::default());
    let peer = model.peers["b"].id;
    let mut tables = compile_all(model, &paths, SEED);
    let mut reload = |config: &Configuration, now| {
        let rerouted =
            paths.install_static_sas(model, &StaticSa::load_all(config, 1).unwrap(), now);
        tables = reroute(&tables, &rerouted, model, &paths);
        assert_eq!(format_tables(&tables), format_tables(&compile_all(model, &paths, SEED)));
        (rerouted.is_empty(), tables.clone())
    };

    let (_, old_tables) = reload(&first_config, NOW);
    assert_eq!(old_tables.inbound.iter().count(), 2);
    assert_eq!(old_tables.port(peer).mtu.bytes(), 1408);
    assert!(reload(&first_config, 2 * NOW).0, "nothing changed");

    let (_, new_tables) = reload(&config(&[("in", 259), ("in", 260), ("out", 257)]), 2 * NOW);
    let spis =
        [258, 259, 260].map(|spi| new_tables.inbound.find(dataplane::ids::Spi::new(spi).unwrap()));
    assert!(spis[0].is_none() && spis[2].is_some());
    let old_sa = old_tables.inbound.find(spis[1].unwrap().spi).unwrap();
    assert!(Arc::ptr_eq(old_sa, spis[1].unwrap()), "the replay window is kept");
    let [old, new] = [&old_tables, &new_tables]
        .map(|tables| tunnel(tables, peer).sealing.as_ref().unwrap().of(WorkerId(0)).unwrap());
    assert!(std::ptr::eq(old, new), "the sequence number is kept");

    let removal = [Change::PeerRemoved(Arc::clone(&model.peers["b"]))];
    assert!(apply_changes(&new_tables, &removal, model, &paths).inbound.is_empty());
}

#[test]
fn tunnel_mode_reduces_the_peer_mtu_by_an_ip_header() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = config(directory.path(), &[("out", 257), ("in", 258)]);
    config.sas[0].tunnel = true;
    let plan = Inventory::default().plan_all(&Desired::of(&config, &[]).0, Duration::ZERO).unwrap();
    let (model, mut paths) = (plan.next.objects(), PeerPaths::default());
    paths.install_static_sas(model, &StaticSa::load_all(&config, 1).unwrap(), NOW);
    let tables = compile_all(model, &paths, SEED);
    assert_eq!(tables.port(model.peers["b"].id).mtu.bytes(), 1408 - 20);
}
