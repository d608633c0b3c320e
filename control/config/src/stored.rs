//! What files for earlier versions have: retired keys, and other defaults.
//!
//! No other module knows a retired key. [`migrate`] takes them out of a document before it is read.

use crate::Configuration;
use crate::document::{Entry, Node, Value};

/// Each retired key, with its table, its value if the others remain, and why it has no effect.
const RETIRED_KEYS: [(&str, &str, Option<&str>, &str); 4] = [
    ("host", "defaults", None, "there is one set of defaults"),
    ("host", "await_first_check", None, "a backend always waits for its first health check"),
    ("host", "crypto", Some("heddle"), "libraries have replaced heddle's own AES-GCM"),
    ("underlay", "masquerade", None, "egress always goes through the host's kernel"),
];

/// What [`migrate`] has taken out of a document.
#[derive(Debug, Clone, Default)]
pub(crate) struct Retired {
    /// For each line, why it can go.
    notes: Vec<String>,
    /// The value of `host.defaults`.
    defaults: Option<String>,
}

/// Removes the retired keys from the document of `text`, and adds the keys that replace them.
pub(crate) fn migrate(root: &mut Node, text: &str) -> Retired {
    let mut retired = Retired::default();
    for (table, key, value, reason) in RETIRED_KEYS {
        let Some(entries) = entries_of(root, table) else { continue };
        let is_retired =
            |entry: &Entry| entry.key == key && (value.is_none() || entry.node.as_str() == value);
        let Some(index) = entries.iter().position(is_retired) else { continue };
        let entry = entries.remove(index);
        let line = text[..entry.key_span.start].matches('\n').count() + 1;
        let value = value.map_or_else(String::new, |value| format!(" = {value:?}"));
        let mut note =
            format!("line {line} can go: `{table}.{key}{value}` is retired, since {reason}");
        if key == "defaults" {
            retired.defaults = entry.node.as_str().map(str::to_owned);
            if keep_last_drop_as_policy(entries, entry) {
                note = format!("line {line}: replace `defaults` by `last_drop_is_policy = true`");
            }
        }
        retired.notes.push(note);
    }
    retired
}

/// Of all that `defaults` selected, only `last_drop_is_policy` is no default now.
fn keep_last_drop_as_policy(host: &mut Vec<Entry>, defaults: Entry) -> bool {
    const KEY: &str = "last_drop_is_policy";
    let is_selected = matches!(defaults.node.as_str(), Some("0.5" | "0.6"))
        && host.iter().all(|entry| entry.key != KEY);
    if is_selected {
        let node = Node { value: Value::Boolean(true), ..defaults.node };
        host.push(Entry { key: KEY.to_owned(), key_span: defaults.key_span, node });
    }
    is_selected
}

fn entries_of<'n>(root: &'n mut Node, table: &str) -> Option<&'n mut Vec<Entry>> {
    let Value::Table(tables) = &mut root.value else { return None };
    match &mut tables.iter_mut().find(|entry| entry.key == table)?.node.value {
        Value::Table(entries) => Some(entries),
        _ => None,
    }
}

impl Configuration {
    /// One note for each line that has a retired key.
    pub fn retired_lines(&self) -> &[String] {
        &self.written_keys.retired.notes
    }

    /// The defaults that admit more traffic than 0.6.0 did with this file, each with the key that
    /// restores the old behaviour.
    pub fn admits_more_than_0_6(&self) -> Vec<String> {
        let defaults = self.written_keys.retired.defaults.as_deref().unwrap_or("0.4");
        let has_guest = self.ports.iter().any(|port| port.is_guest);
        let has_encrypted_peer = self.peers.iter().any(|peer| peer.fingerprint.is_some())
            && self.underlay.as_ref().is_some_and(|underlay| underlay.address.is_none());
        let changes = [
            (
                "cluster_dns",
                defaults < "0.5" && self.host.docker.is_some(),
                "containers now resolve the names of those on other hosts",
            ),
            (
                "learn_guest_addresses",
                defaults < "0.5" && has_guest,
                "guests are now reachable at the IPv6 addresses from their LAN's router",
            ),
            (
                "answer_any_address",
                defaults < "0.6" && has_encrypted_peer,
                "encrypted peers may now use each address of this host",
            ),
        ];
        (changes.into_iter())
            .filter(|(key, applies, _)| *applies && !self.written_keys.host.contains(*key))
            .map(|(key, _, effect)| format!("{effect}; `{key} = false` in [host] prevents that"))
            .collect()
    }

    /// The networks with a LAN port in which 0.6.0 took a default gateway, each with its key.
    pub fn lan_gateways_of_0_6(&self) -> impl Iterator<Item = String> {
        (self.written_keys.unnamed_gateways.iter()).map(|gateway| {
            format!("`{} = \"{}\"` to network {}", gateway.key(), gateway.address, gateway.network)
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::Configuration;

    fn parse(host_keys: &str) -> Configuration {
        let text = format!("[host]\ndocker = '/run/a.sock'\n{host_keys}");
        Configuration::parse(&text, "test").unwrap()
    }

    #[test]
    fn retired_keys_change_nothing_whatever_their_values_are() {
        let file = parse("defaults = '0.4'\nawait_first_check = 7\n");
        assert_eq!(file, parse(""));
        let lines = Vec::from_iter(file.retired_lines().iter().map(|note| &note[..13]));
        assert_eq!(lines, ["line 3 can go", "line 4 can go"]);
        assert_eq!(parse("[underlay]\nmasquerade = true"), parse("[underlay]"));
        assert_eq!(parse("crypto = 'heddle'"), parse(""));
        assert_ne!(parse("crypto = 'aws-lc'"), parse(""));
    }

    #[test]
    fn only_a_file_that_had_the_last_drop_as_policy_keeps_it() {
        let has_key = |keys| parse(keys).host.last_drop_is_policy;
        assert!(has_key("defaults = '0.5'") && has_key("defaults = '0.6'"));
        assert!(!has_key("") && !has_key("defaults = '0.4'") && !has_key("defaults = 0.6"));
        assert!(!has_key("defaults = '0.6'\nlast_drop_is_policy = false"));
        assert!(
            parse("defaults = '0.6'").retired_lines()[0].contains("last_drop_is_policy = true")
        );
    }

    #[test]
    fn wider_defaults_are_named_unless_the_file_had_them_or_has_their_keys() {
        assert!(parse("").admits_more_than_0_6()[0].contains("`cluster_dns = false`"));
        for keys in ["defaults = '0.5'", "cluster_dns = true", "cluster_dns = false"] {
            assert_eq!(parse(keys).admits_more_than_0_6(), [""; 0], "{keys}");
        }
    }
}
