//! `heddle check`: returns a configuration's summary and warnings, or the errors in it and in its
//! key files.

use std::path::Path;

use config::{Configuration, Kind, ONE_CARD_ADVICE, PortConfig, Report};
use keys::LinkIdentity;
use keys::identity::{self, Identity};
use model::check::{Warning, check_file, file_warnings};
use model::objects::Model;
use switch::connected_lans::subnet_flaw;
use switch::sa::static_keys::StaticSa;
use switch::underlay_choice::choose;

use super::Failure;

pub(super) fn check(path: &Path) -> Result<String, Failure> {
    let file = Configuration::load(path)?;
    let summary = check_file(&file, path)?;
    check_lan_ports(&file, path)?;
    StaticSa::load_all(&file, switch::count_workers(&file))
        .map_err(|error| Failure::wrong(error.to_string()))?;
    let mut warnings = file_warnings(&file, &summary.model);
    warnings.extend(own_fingerprint(&file));
    warnings.extend(lan_subnet(&file, &summary.model));
    let mut text = summary.to_string();
    text.extend(warnings.iter().map(|warning| format!("\n{warning}\n")));
    text.extend(file.retired_lines().iter().map(|note| format!("\nnote: {note}\n")));
    Ok(text)
}

/// Refuses a link's LAN port on the device that the underlay would get on this host. The daemon
/// skips such a port.
fn check_lan_ports(file: &Configuration, path: &Path) -> Result<(), Report> {
    let Some(underlay) = &file.underlay else { return Ok(()) };
    let device = choose(underlay, &file.host.state, None, None).device;
    let is_link =
        |name: &str| file.networks.iter().any(|it| it.name == name && !it.peers.is_empty());
    let is_on_underlay = |port: &PortConfig| {
        port.lan && port.device.netns().is_none() && port.device.name() == Some(&device)
    };
    let mut ports = file.ports.iter().filter(|port| is_on_underlay(port));
    let Some(port) = ports.find(|port| is_link(&port.network)) else { return Ok(()) };
    let found =
        format!("the LAN port `{}` on {device}, by which this host reaches its peers", port.name);
    let expected = "a device that is not the underlay's";
    Err(Report::whole(
        &path.display().to_string(),
        Kind::Conflict,
        found,
        expected,
        ONE_CARD_ADVICE,
    ))
}

/// Finds a peer's subnet in one of this host's LANs. It is no error, since the file may be another
/// host's.
fn lan_subnet(config: &Configuration, model: &Model) -> Option<Warning> {
    let (peer, flaw) = subnet_flaw(&config.peers, &Model::default(), model)?;
    Some(Warning::new("peer", &peer.name, format!("a reload refuses {}", flaw.found), flaw.advice))
}

/// Finds a peer that has this host's fingerprint. It creates no identity.
fn own_fingerprint(config: &Configuration) -> Option<Warning> {
    let state =
        Some(&config.host.state).filter(|state| state.join(identity::FILE_NAME).exists())?;
    let own = LinkIdentity::load(state, &Identity::open(state).ok()?).ok()?.fingerprint();
    let peer = config.peers.iter().find(|peer| peer.fingerprint == Some(own))?;
    let fix = "use the one that `heddle fingerprint` prints on that host";
    Some(Warning::new("peer", &peer.name, "its `fingerprint` is this host's own", fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_error(text: &str) -> String {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("heddle.toml");
        std::fs::write(&path, text).unwrap();
        check(&path).unwrap_err().to_string()
    }

    #[test]
    fn unreadable_key_file_is_an_error() {
        let error = check_error(
            "[underlay]\ndevice = \"eth0\"\n[[peer]]\nname = \"b\"\naddress = \"192.0.2.12\"\n\
             [[sa]]\npeer = \"b\"\ndirection = \"in\"\nspi = 257\nkey_file = \"/nonexistent/key\"\n",
        );
        assert!(error.starts_with("cannot read the key file /nonexistent/key"), "{error}");
    }

    #[test]
    fn mac_conflict_error_advises_removing_the_mac_setting() {
        let error = check_error(
            "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\n[[port]]\n\
             network = \"web\"\nname = \"a\"\nkind = \"memory\"\nmac = \"02:42:0a:00:09:01\"\n",
        );
        assert!(error.contains("remove the port's `mac`") && !error.contains("subnet"), "{error}");
    }

    #[test]
    fn device_that_cannot_name_a_table_is_an_error() {
        let error = check_error("[outside]\ndevice = 'a\"b'\n");
        assert!(error.contains("outside.device"), "{error}");
    }
}
