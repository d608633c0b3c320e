//! Limits on DNS connections over TCP, shared fairly between clients.
//!
//! A new connection is always accepted. At a limit, a connection of the client with the most
//! connections is closed, so no client can displace one that has fewer (RFC 7766, 6.2.2 and 10).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Debug, Clone, Copy)]
pub(crate) struct ConnectionLimit {
    pub(crate) max_total: usize,
    pub(crate) max_per_client: usize,
}

/// The state of one open TCP connection, for choosing which to evict. `C` identifies the client.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Usage<C> {
    pub(crate) client: C,
    /// Whether a query awaits its response.
    pub(crate) is_busy: bool,
    /// When the connection was opened or last carried a message.
    pub(crate) active_at: Duration,
}

impl ConnectionLimit {
    /// The connection to close before `client` opens another, if any. Among the candidates, idle
    /// connections come first, and then the least recently active.
    pub(crate) fn select_eviction<K, C: Copy + Ord>(
        self,
        client: C,
        connections: impl Iterator<Item = (K, Usage<C>)> + Clone,
    ) -> Option<K> {
        let client_count = connections.clone().filter(|(_, usage)| usage.client == client).count();
        if client_count < self.max_per_client && connections.clone().count() < self.max_total {
            return None;
        }
        let mut per_client = BTreeMap::from([(client, 1)]);
        for (_, usage) in connections.clone() {
            *per_client.entry(usage.client).or_insert(0_usize) += 1;
        }
        let eviction_rank = |usage: &Usage<C>| {
            (per_client[&usage.client], !usage.is_busy, Reverse(usage.active_at))
        };
        connections.max_by_key(|(_, usage)| eviction_rank(usage)).map(|(key, _)| key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The connection evicted for `client`. `connections` has a letter per connection, oldest
    /// first: its client, in upper case if busy.
    fn evicted_index(client: char, connections: &str) -> Option<u64> {
        let usages = (0..).zip(connections.chars()).map(|(index, letter)| {
            let (client, is_busy) = (letter.to_ascii_lowercase(), letter.is_uppercase());
            (index, Usage { client, is_busy, active_at: Duration::from_secs(index) })
        });
        ConnectionLimit { max_total: 5, max_per_client: 3 }.select_eviction(client, usages)
    }

    #[test]
    fn eviction_closes_a_connection_of_the_client_with_the_most() {
        assert_eq!(evicted_index('a', "abbb"), None);
        assert_eq!(evicted_index('b', "abbb"), Some(1), "at its own limit");
        assert_eq!(evicted_index('d', "acbbb"), Some(2), "at the total limit");
        assert_eq!(evicted_index('d', "acBBB"), Some(2), "even if all are busy");
        assert_eq!(evicted_index('b', "aacbb"), Some(3), "the new connection counts");
    }

    #[test]
    fn idle_connections_are_evicted_before_busy_ones() {
        assert_eq!(evicted_index('b', "BbB"), Some(1));
        assert_eq!(evicted_index('f', "Abcde"), Some(1));
    }
}
