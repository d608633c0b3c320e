//! The host's upstream DNS resolvers, read from `/etc/resolv.conf` and reloaded when it changes.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base::privileges::PrivilegedHelper;

/// Path of the host's resolver configuration.
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Name servers used, as in other resolvers (resolv.conf(5)).
const MAX_NAMESERVERS: usize = 3;
/// How often the file is checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// Size limit of the file.
const MAX_FILE_BYTES: u64 = 64 << 10;

/// The host's upstream resolvers, reloaded when the file changes.
#[derive(Debug, Default)]
pub(super) struct SystemResolvers {
    upstreams: Arc<[SocketAddr]>,
    written: Option<SystemTime>,
    due: Duration,
}

impl SystemResolvers {
    /// The upstreams as the file names them now, or a moment ago.
    pub(super) fn upstreams(
        &mut self,
        porter: &PrivilegedHelper,
        now: Duration,
    ) -> Arc<[SocketAddr]> {
        if now >= self.due {
            self.due = now.saturating_add(RELOAD_INTERVAL);
            let written = self.written;
            if let Ok(Some(new)) =
                porter.ask(move || read_if_modified(Path::new(RESOLV_CONF), written))
            {
                (self.upstreams, self.written) = new;
            }
        }
        Arc::clone(&self.upstreams)
    }
}

/// The file's name servers and modification time, unless that time equals `before`.
fn read_if_modified(
    path: &Path,
    before: Option<SystemTime>,
) -> Option<(Arc<[SocketAddr]>, Option<SystemTime>)> {
    let about = std::fs::metadata(path).ok().filter(|about| about.len() <= MAX_FILE_BYTES);
    let written = about.and_then(|about| about.modified().ok());
    (written.is_none() || written != before).then(|| {
        let text = std::fs::read_to_string(path);
        (text.map_or_else(|_| Arc::default(), |text| upstreams(&text).into()), written)
    })
}

/// The name servers of a `resolv.conf`.
fn upstreams(text: &str) -> Vec<SocketAddr> {
    let address = |line: &str| {
        let mut words = line.split_whitespace();
        let address: IpAddr =
            words.next().filter(|word| *word == "nameserver").and(words.next())?.parse().ok()?;
        Some(SocketAddr::new(address, 53))
    };
    text.lines().filter_map(address).take(MAX_NAMESERVERS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_servers_are_read_and_read_again() {
        let text = "search a.example\nnameserver 192.0.2.1 # one\n nameserver\t2001:db8::1\n\
                    nameserver here\nnameserver 192.0.2.2\nnameserver 192.0.2.3\n";
        let expected = ["192.0.2.1:53", "[2001:db8::1]:53", "192.0.2.2:53"];
        assert_eq!(upstreams(text), expected.map(|text| text.parse().unwrap()));
        let file = tempfile::NamedTempFile::new().unwrap();
        let (found, written) = read_if_modified(file.path(), None).unwrap();
        assert!(found.is_empty());
        std::fs::write(file.path(), text).unwrap();
        file.as_file().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let (found, written) = read_if_modified(file.path(), written).unwrap();
        assert_eq!(found.len(), 3);
        assert!(read_if_modified(file.path(), written).is_none(), "it has not changed");
    }
}
