//! Resolves the host names of peers with the system's resolver, on a thread that starts with the
//! first name. A failed lookup leaves a name's last addresses in use.
//!
//! If a peer has the default route, that resolver may need the link that the lookup is for. heddle
//! then asks the name servers itself, from ports that are routed beside the link.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};
use std::{io, thread};

use base::privileges::{SandboxProfile, confine};
use model::ResolvedNames;
use protocols::dns::{ResolvConf, lookup_at};

/// The time between lookups of a name while nothing arrives from its peer.
const SILENT_INTERVAL: Duration = Duration::from_secs(5);
/// The time between lookups otherwise.
const INTERVAL: Duration = Duration::from_secs(60);
const MAX_ADDRESSES: usize = 16;
/// How long the system's resolver has before the name servers are asked directly.
const SYSTEM_TIMEOUT: Duration = Duration::from_secs(1);
/// The second and the third have the servers behind the local resolvers of systemd and NetworkManager.
const RESOLVER_FILES: [&str; 3] = [
    ResolvConf::PATH,
    "/run/systemd/resolve/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
];

/// A name, and the servers to ask directly.
type Request = (String, Vec<SocketAddr>);
type Answer = (String, io::Result<Vec<IpAddr>>);

#[derive(Default)]
pub(crate) struct PeerNames {
    pub(crate) resolved: ResolvedNames,
    /// Whether a peer has the default route.
    pub(crate) needs_bypass: bool,
    lookups: BTreeMap<String, Lookup>,
    resolver: Option<(Sender<Request>, Receiver<Answer>)>,
}

#[derive(Default)]
struct Lookup {
    started_at: Option<Instant>,
    is_running: bool,
    error: Option<String>,
}

impl PeerNames {
    /// Takes the answers, and starts the lookups that are due. `names` says whether each name's
    /// peers are silent. Returns whether any addresses have changed.
    pub(crate) fn poll(&mut self, names: &BTreeMap<String, bool>, now: Instant) -> bool {
        let answers =
            Vec::from_iter(self.resolver.iter().flat_map(|(_, answers)| answers.try_iter()));
        let mut has_changed = false;
        for (name, result) in answers {
            has_changed |= self.record(name, result);
        }
        self.lookups.retain(|name, lookup| names.contains_key(name) || lookup.is_running);
        self.resolved.retain(|name, _| names.contains_key(name));
        for (name, is_silent) in names {
            if self.lookups.entry(name.clone()).or_default().begin_if_due(*is_silent, now)
                && let Err(error) = self.request(name)
            {
                self.record(name.clone(), Err(error));
            }
        }
        has_changed
    }

    /// Why the last lookup of a name has failed, if it has.
    pub(crate) fn error(&self, name: &str) -> Option<&str> {
        self.lookups.get(name)?.error.as_deref()
    }

    fn request(&mut self, name: &str) -> io::Result<()> {
        let (requests, _) = match &self.resolver {
            Some(resolver) => resolver,
            None => self.resolver.insert(start_resolver()?),
        };
        let servers = if self.needs_bypass { name_servers() } else { Vec::new() };
        requests.send((name.to_owned(), servers)).map_err(io::Error::other)
    }

    /// Returns whether the name's addresses have changed.
    fn record(&mut self, name: String, result: io::Result<Vec<IpAddr>>) -> bool {
        let lookup = self.lookups.entry(name.clone()).or_default();
        lookup.is_running = false;
        let old_error =
            std::mem::replace(&mut lookup.error, result.as_ref().err().map(ToString::to_string));
        match result {
            Ok(addresses) if self.resolved.get(&name) == Some(&addresses) => false,
            Ok(addresses) => {
                tracing::info!(name, ?addresses, "resolved a peer's host name");
                self.resolved.insert(name, addresses);
                true
            }
            Err(error) => {
                if old_error.is_none() {
                    tracing::warn!(name, %error, "cannot resolve a peer's host name");
                }
                false
            }
        }
    }
}

impl Lookup {
    fn begin_if_due(&mut self, is_silent: bool, now: Instant) -> bool {
        let interval = if is_silent { SILENT_INTERVAL } else { INTERVAL };
        let is_due = !self.is_running && self.started_at.is_none_or(|time| time + interval <= now);
        if is_due {
            self.started_at = Some(now);
            self.is_running = true;
        }
        is_due
    }
}

/// The thread is never joined, because a lookup cannot be cancelled.
fn start_resolver() -> io::Result<(Sender<Request>, Receiver<Answer>)> {
    let (requests, names) = channel::<Request>();
    let (answer_sender, answers) = channel();
    thread::Builder::new().name("resolver".to_owned()).spawn(move || {
        confine(SandboxProfile::Record);
        for (name, servers) in names {
            let result = resolve(&name, &servers);
            // This fails only after the daemon has ended.
            let _ = answer_sender.send((name, result));
        }
    })?;
    Ok((requests, answers))
}

/// A name's usable addresses. They are sorted, so that a server's rotation of them is no change.
fn resolve(name: &str, servers: &[SocketAddr]) -> io::Result<Vec<IpAddr>> {
    let addresses =
        if servers.is_empty() { ask_system(name) } else { ask_with_bypass(name, servers) };
    let addresses = addresses?.into_iter().map(|address| address.to_canonical());
    let mut addresses = Vec::from_iter(addresses.filter(|address| is_usable(*address)));
    addresses.sort_unstable();
    addresses.dedup();
    addresses.truncate(MAX_ADDRESSES);
    if addresses.is_empty() {
        return Err(io::Error::other("it has no address that another host can have"));
    }
    Ok(addresses)
}

fn ask_system(name: &str) -> io::Result<Vec<IpAddr>> {
    Ok((name, 0).to_socket_addrs()?.map(|address| address.ip()).collect())
}

/// The system's resolver comes first, because it also has `/etc/hosts`.
fn ask_with_bypass(name: &str, servers: &[SocketAddr]) -> io::Result<Vec<IpAddr>> {
    let ((sender, system), owned_name) = (channel(), name.to_owned());
    thread::Builder::new()
        .name("resolver".to_owned())
        .spawn(move || sender.send(ask_system(&owned_name)))?;
    let early_result = system.recv_timeout(SYSTEM_TIMEOUT).ok();
    if let Some(Ok(addresses)) = early_result {
        return Ok(addresses);
    }
    let mut answers = servers.iter().filter_map(|server| lookup_at(*server, name).ok());
    match answers.find(|addresses| !addresses.is_empty()) {
        Some(addresses) => Ok(addresses),
        None => early_result.map_or_else(|| system.recv(), Ok).map_err(io::Error::other)?,
    }
}

/// The host's name servers on other machines.
fn name_servers() -> Vec<SocketAddr> {
    let files = RESOLVER_FILES.into_iter().filter_map(|path| ResolvConf::read(path).ok());
    let mut lists = files
        .map(|file| Vec::from_iter(file.servers.into_iter().filter(|it| !it.ip().is_loopback())));
    lists.find(|servers| !servers.is_empty()).unwrap_or_default()
}

fn is_usable(address: IpAddr) -> bool {
    let is_link_scoped = match address {
        IpAddr::V4(address) => address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_link_scoped || address.is_unspecified() || address.is_loopback() || address.is_multicast())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_looked_up_more_often_while_its_peer_is_silent() {
        let (mut lookup, start) = (Lookup::default(), Instant::now());
        let is_due = |second: &u64| {
            let is_due = lookup.begin_if_due(*second >= 75, start + Duration::from_secs(*second));
            lookup.is_running = false;
            is_due
        };
        assert_eq!(Vec::from_iter((0..=85).filter(is_due)), [0, 60, 75, 80, 85]);
    }

    #[test]
    fn a_failed_lookup_keeps_the_last_addresses() {
        let mut names = PeerNames::default();
        let addresses = vec![IpAddr::from([192, 0, 2, 12])];
        assert!(names.record("b".to_owned(), Ok(addresses.clone())));
        assert!(!names.record("b".to_owned(), Err(io::Error::other("no server"))));
        assert_eq!((names.error("b"), &names.resolved["b"]), (Some("no server"), &addresses));
        assert!(!names.record("b".to_owned(), Ok(addresses)));
        assert_eq!(names.error("b"), None);
    }
}
