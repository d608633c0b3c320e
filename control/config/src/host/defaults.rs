//! `host.defaults`, and the keys whose defaults it selects.

use super::HostKeys;
use crate::Configuration;
use crate::document::values::parse_string;
use crate::document::{Fields, Format, Key};
use crate::schema::shape::Shape;
use crate::units::Interval;

/// A version whose defaults a file can select.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Defaults {
    V0_4,
    V0_5,
    V0_6,
}

impl Defaults {
    pub(super) const NEWEST: Self = Self::V0_6;
}

const VERSIONS: &[&str] = &["0.4", "0.5", "0.6"];

pub(super) const FORMAT: Format<Defaults> = Format::new(Shape::Keywords(VERSIONS), |node| {
    let expected = "\"0.4\", \"0.5\" or \"0.6\", in quotes";
    Ok(match &*parse_string(node, expected, "", |text| VERSIONS.contains(&text))? {
        "0.4" => Defaults::V0_4,
        "0.5" => Defaults::V0_5,
        _ => Defaults::V0_6,
    })
});

/// A key whose default a version reverses.
struct VersionedKey {
    key: Key<bool>,
    since: Defaults,
    effect: &'static str,
    /// Whether a file has anything that the key changes.
    applies: fn(&Configuration) -> bool,
}

const VERSIONED_KEYS: [VersionedKey; 7] = [
    VersionedKey {
        key: HostKeys::cluster_dns,
        since: Defaults::V0_5,
        effect: "containers resolve those of other hosts",
        applies: |file| file.host.docker.is_some(),
    },
    VersionedKey {
        key: HostKeys::route_swarm_subnets,
        since: Defaults::V0_5,
        effect: "the host keeps its routes to a swarm's subnets",
        applies: |file| file.host.swarm.is_some(),
    },
    VersionedKey {
        key: HostKeys::last_drop_is_policy,
        since: Defaults::V0_5,
        effect: "a last DROP in FORWARD does not block heddle",
        applies: |file| has_engine(file) || file.networks.iter().any(|it| !it.subnets.is_empty()),
    },
    VersionedKey {
        key: HostKeys::reject_outgoing,
        since: Defaults::V0_5,
        effect: "outgoing connections that no rule allows fail at once",
        applies: |file| has_engine(file) || has_rules(file),
    },
    VersionedKey {
        key: HostKeys::learn_guest_addresses,
        since: Defaults::V0_5,
        effect: "guests use IPv6 addresses from their LAN's router",
        applies: |file| file.ports.iter().any(|port| port.is_guest),
    },
    VersionedKey {
        key: HostKeys::await_first_check,
        since: Defaults::V0_6,
        effect: "a backend serves once it has passed a health check",
        applies: |file| has_engine(file) || file.services.iter().any(|it| it.health.is_some()),
    },
    VersionedKey {
        key: HostKeys::answer_any_address,
        since: Defaults::V0_6,
        effect: "encrypted peers may use each address of the host",
        applies: has_encrypted_peer,
    },
];

/// Whether Docker adds networks, rules and services to those of the file.
fn has_engine(file: &Configuration) -> bool {
    file.host.docker.is_some() || file.host.swarm.is_some()
}

fn has_rules(file: &Configuration) -> bool {
    let networks = file.networks.iter().map(|network| &network.policy);
    networks.chain(file.ports.iter().map(|port| &port.policy)).any(|policy| policy.rules.is_some())
}

fn has_encrypted_peer(file: &Configuration) -> bool {
    file.peers.iter().any(|peer| peer.fingerprint.is_some())
}

/// The default of `keepalive` from version 0.6 on. Most NATs keep a UDP mapping for 30 s or more.
const RARE_KEEPALIVE: Interval = Interval::from_secs(25);

pub(super) fn read_keepalive(fields: &mut Fields<'_>, defaults: Defaults) -> Interval {
    let default =
        if defaults >= Defaults::V0_6 { RARE_KEEPALIVE } else { HostKeys::keepalive.default() };
    fields.explicit(HostKeys::keepalive).unwrap_or(default)
}

/// Reads one of the [`VERSIONED_KEYS`].
pub(super) fn read(fields: &mut Fields<'_>, key: Key<bool>, defaults: Defaults) -> bool {
    let is_reversed = VERSIONED_KEYS
        .iter()
        .any(|other| other.key.spec.name == key.spec.name && defaults >= other.since);
    let default = key.default() != is_reversed;
    fields.explicit(key).unwrap_or(default)
}

/// What the newest defaults would change in a file, each as a line of TOML with a comment. `is_set`
/// says whether its `[host]` has a key.
pub(crate) fn changes_of_newest(
    file: &Configuration,
    is_set: impl Fn(&str) -> bool,
) -> Vec<String> {
    let is_pending = |name, since| file.host.defaults < since && !is_set(name);
    let changed_keys = VERSIONED_KEYS
        .into_iter()
        .filter(|it| is_pending(it.key.spec.name, it.since) && (it.applies)(file));
    let keepalive =
        (is_pending("keepalive", Defaults::V0_6) && has_encrypted_peer(file)).then(|| {
            format!("keepalive = \"{RARE_KEEPALIVE}\"  # an idle link through NAT sends less")
        });
    changed_keys
        .map(|VersionedKey { key, effect, .. }| {
            format!("{} = {}  # {effect}", key.spec.name, !key.default())
        })
        .chain(keepalive)
        .collect()
}

#[cfg(test)]
mod tests {
    use crate::Configuration;

    const ENGINE: &str = "docker = '/run/a.sock'\nswarm = '/run/b.sock'";

    /// The versioned keys, and the number of pending changes.
    fn read(keys: &str) -> ([bool; 6], usize) {
        let file = Configuration::parse(&format!("[host]\n{ENGINE}\n{keys}"), "test").unwrap();
        let values = [
            file.host.cluster_dns,
            file.host.route_swarm_subnets,
            file.host.last_drop_is_policy,
            file.host.reject_outgoing,
            file.host.learn_guest_addresses,
            file.host.await_first_check,
        ];
        (values, file.changes_of_newest_defaults().len())
    }

    #[test]
    fn only_the_defaults_that_change_a_file_are_listed() {
        let keys_of = |text: &str| {
            let changes = Configuration::parse(text, "test").unwrap().changes_of_newest_defaults();
            Vec::from_iter(changes.iter().filter_map(|line| line.split(' ').next())).join(" ")
        };
        let network = "[[network]]\nname = 'lan'\ndriver = 'bridge'\n";
        let guest = format!("{network}[[port]]\nname = 'vm'\nnetwork = 'lan'\nkind = 'guest'\n");
        let peer = format!(
            "[underlay]\ndevice = 'eth0'\n[[peer]]\nname = 'b'\nfingerprint = 'sha256:{}'",
            "1".repeat(64)
        );
        assert_eq!(keys_of(network), "");
        assert_eq!(keys_of(&format!("{network}subnets = ['10.0.9.0/24']")), "last_drop_is_policy");
        assert_eq!(
            keys_of(&format!("{guest}acl = ['allow tcp port 80']")),
            "reject_outgoing learn_guest_addresses"
        );
        assert_eq!(keys_of(&peer), "answer_any_address keepalive");
    }

    #[test]
    fn single_keys_override_the_defaults_of_a_version() {
        assert_eq!(read(""), ([false, true, false, false, false, false], 5));
        assert_eq!(
            read("cluster_dns = true\nreject_outgoing = false"),
            ([true, true, false, false, false, false], 3)
        );
        assert_eq!(read("defaults = '0.5'"), ([true, false, true, true, true, false], 1));
        assert_eq!(
            read("defaults = '0.6'\ncluster_dns = false"),
            ([false, false, true, true, true, true], 0)
        );
        for value in ["0.5", "'0.7'"] {
            let error =
                Configuration::parse(&format!("[host]\ndefaults = {value}"), "test").unwrap_err();
            assert!(error.to_string().contains("\"0.6\""), "{error}");
        }
    }
}
