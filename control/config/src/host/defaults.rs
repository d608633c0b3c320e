//! `host.defaults`, and the keys whose defaults it selects.

use super::{HOST, HostKeys};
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

#[derive(Debug, Clone)]
pub(crate) struct VersionedKeys {
    pub(crate) cluster_dns: bool,
    pub(crate) route_swarm_subnets: bool,
    pub(crate) last_drop_is_policy: bool,
    pub(crate) reject_outgoing: bool,
    /// What the newest defaults would change, each as a line of TOML with a comment.
    pub(crate) pending_changes: Vec<String>,
}

impl VersionedKeys {
    pub(crate) fn read(fields: &mut Fields<'_>) -> Self {
        let is_newest = fields.get(HostKeys::defaults);
        let mut pending_changes = Vec::new();
        let mut read = |key: Key<bool>, effect: &str| {
            let name = key.spec.name;
            let old_default = key.default();
            if !is_newest && !fields.has(name) {
                pending_changes.push(format!("{name} = {}  # {effect}", !old_default));
            }
            fields.explicit(key).unwrap_or(old_default != is_newest)
        };
        Self {
            cluster_dns: read(HostKeys::cluster_dns, "containers resolve those of other hosts"),
            route_swarm_subnets: read(
                HostKeys::route_swarm_subnets,
                "the host keeps its routes to a swarm's subnets",
            ),
            last_drop_is_policy: read(
                HostKeys::last_drop_is_policy,
                "a last DROP in FORWARD does not block heddle",
            ),
            reject_outgoing: read(
                HostKeys::reject_outgoing,
                "outgoing connections that no rule allows fail at once",
            ),
            pending_changes,
        }
    }
}

impl Default for VersionedKeys {
    fn default() -> Self {
        Fields::read_defaults(&HOST, Self::read)
    }
}

#[cfg(test)]
mod tests {
    use crate::ConfigFile;

    /// The four keys, and the number of pending changes.
    fn read(keys: &str) -> ([bool; 4], usize) {
        let file = ConfigFile::parse(&format!("[host]\n{keys}"), "test").unwrap();
        let values = [
            file.has_cluster_dns,
            file.routes_swarm_subnets,
            file.last_drop_is_policy,
            file.rejects_outgoing,
        ];
        (values, file.changes_of_newest_defaults.len())
    }

    #[test]
    fn single_keys_override_the_defaults_of_a_version() {
        assert_eq!(read(""), ([false, true, false, false], 4));
        assert_eq!(
            read("cluster_dns = true\nreject_outgoing = false"),
            ([true, true, false, false], 2)
        );
        assert_eq!(read("defaults = '0.5'"), ([true, false, true, true], 0));
        assert_eq!(read("defaults = '0.5'\ncluster_dns = false"), ([false, false, true, true], 0));
        for value in ["0.5", "'0.6'"] {
            let error =
                ConfigFile::parse(&format!("[host]\ndefaults = {value}"), "test").unwrap_err();
            assert!(error.to_string().contains("\"0.5\""), "{error}");
        }
    }
}
