//! `host.defaults`, and the keys whose defaults it selects.

use super::{HostConfig, HostKeys};
use crate::document::values::parse_string;
use crate::document::{Fields, Format, Key};
use crate::schema::shape::Shape;

const VERSIONS: &[&str] = &["0.4", "0.5"];

/// Its value is whether the version is the newest.
pub(super) const FORMAT: Format<bool> = Format::new(Shape::Keywords(VERSIONS), |node| {
    let expected = "\"0.4\" or \"0.5\", in quotes";
    let version = parse_string(node, expected, "", |text| VERSIONS.contains(&text))?;
    Ok(VERSIONS.last() == Some(&version.as_str()))
});

/// The keys whose defaults the newest version reverses, each with the effect of that.
const VERSIONED_KEYS: [(Key<bool>, &str); 5] = [
    (HostKeys::cluster_dns, "containers resolve those of other hosts"),
    (HostKeys::route_swarm_subnets, "the host keeps its routes to a swarm's subnets"),
    (HostKeys::last_drop_is_policy, "a last DROP in FORWARD does not block heddle"),
    (HostKeys::reject_outgoing, "outgoing connections that no rule allows fail at once"),
    (HostKeys::learn_guest_addresses, "guests use IPv6 addresses from their LAN's router"),
];

/// Reads one of the [`VERSIONED_KEYS`].
pub(super) fn read(fields: &mut Fields<'_>, key: Key<bool>, is_newest: bool) -> bool {
    let default = key.default() != is_newest;
    fields.explicit(key).unwrap_or(default)
}

impl HostConfig {
    /// What the newest defaults would change, each as a line of TOML with a comment. `is_set` says
    /// whether the file has a key.
    pub(crate) fn changes_of_newest_defaults(&self, is_set: impl Fn(&str) -> bool) -> Vec<String> {
        let changed_keys = VERSIONED_KEYS
            .into_iter()
            .filter(|(key, _)| !self.has_newest_defaults && !is_set(key.spec.name));
        changed_keys
            .map(|(key, effect)| format!("{} = {}  # {effect}", key.spec.name, !key.default()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::Configuration;

    /// The five keys, and the number of pending changes.
    fn read(keys: &str) -> ([bool; 5], usize) {
        let file = Configuration::parse(&format!("[host]\n{keys}"), "test").unwrap();
        let values = [
            file.host.cluster_dns,
            file.host.route_swarm_subnets,
            file.host.last_drop_is_policy,
            file.host.reject_outgoing,
            file.host.learn_guest_addresses,
        ];
        (values, file.changes_of_newest_defaults().len())
    }

    #[test]
    fn single_keys_override_the_defaults_of_a_version() {
        assert_eq!(read(""), ([false, true, false, false, false], 5));
        assert_eq!(
            read("cluster_dns = true\nreject_outgoing = false"),
            ([true, true, false, false, false], 3)
        );
        assert_eq!(read("defaults = '0.5'"), ([true, false, true, true, true], 0));
        assert_eq!(
            read("defaults = '0.5'\ncluster_dns = false"),
            ([false, false, true, true, true], 0)
        );
        for value in ["0.5", "'0.6'"] {
            let error =
                Configuration::parse(&format!("[host]\ndefaults = {value}"), "test").unwrap_err();
            assert!(error.to_string().contains("\"0.5\""), "{error}");
        }
    }
}
