//! Runs probes from the namespaces of their clients, and names the results as the model does.

use std::net::SocketAddrV4;
use std::sync::mpsc;

use tests::prelude::*;

use super::inventory::Inventory;
use super::layout::SITE_ADDRESS;
use super::model::{Check, Client, Destination, Probe, vip_name};
use super::probe::{request, resolve};
use super::stack::Protocol;
use super::swarm::{SITE, Swarm};

/// The time after which a probe that should get a reply has failed.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a probe that should get no reply waits for one.
const SILENCE: Duration = Duration::from_millis(700);
/// A client starts its next probe when the previous one has ended, or after this time. All at once
/// would overflow queues.
const PACE: Duration = Duration::from_millis(10);
/// The fewest and the most requests per expected server. A fair choice misses a server with a
/// probability below e^-25.
const REQUESTS_PER_SERVER: RangeInclusive<usize> = 2..=25;

/// The results of a probe, named as in [`Check::expected`]. A failure is among them if the check
/// expects a reply.
pub(super) type Outcome = BTreeSet<String>;

pub(super) struct Observer<'a> {
    pub(super) swarm: &'a Swarm,
    pub(super) inventory: &'a Inventory,
}

impl Observer<'_> {
    /// Runs the probes of all clients concurrently.
    pub(super) fn observe<'c>(&self, checks: &[&'c Check]) -> Vec<(&'c Check, Outcome)> {
        let mut by_client = BTreeMap::<_, Vec<_>>::new();
        for check in checks {
            by_client.entry(&check.client).or_default().push(*check);
        }
        let observe_client = |(client, checks): (&Client, Vec<&'c Check>)| {
            let outcomes = match self.enter(client) {
                Ok(()) => self.observe_paced(&checks),
                Err(error) => vec![Outcome::from([error.to_string()]); checks.len()],
            };
            checks.into_iter().zip(outcomes)
        };
        concurrently(by_client, observe_client).into_iter().flatten().collect()
    }

    /// Moves this thread, and the threads that it starts, into a client's network namespace.
    fn enter(&self, client: &Client) -> Result<(), netdev::netns::Error> {
        match client {
            Client::Site(_) => self.swarm.wiring.site.netns().enter(),
            Client::Host(host) => self.swarm.wiring.hosts[*host].netns().enter(),
            Client::Member(name) => {
                let member = self.inventory.members.iter().find(|member| member.name == *name);
                Netns::open(&member.unwrap().netns)?.enter()
            }
        }
    }

    fn observe_paced(&self, checks: &[&Check]) -> Vec<Outcome> {
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for check in checks {
                let (running, ended) = mpsc::channel::<()>();
                threads.push(scope.spawn(move || {
                    let _running = running;
                    self.outcome(check)
                }));
                _ = ended.recv_timeout(PACE);
            }
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        })
    }

    fn outcome(&self, check: &Check) -> Outcome {
        let mut outcome = Outcome::new();
        let result = match &check.probe {
            Probe::Query(name) => resolve(name, timeout_of(check)).map(|addresses| {
                outcome.extend(addresses.into_iter().map(|address| self.owner_of(address)));
            }),
            Probe::Request(protocol, destination, port) => {
                self.send_requests(check, *protocol, destination, *port, &mut outcome)
            }
        };
        if let Err(error) = result
            && !check.expected.is_empty()
        {
            outcome.insert(describe(&error));
        }
        outcome
    }

    /// Sends requests until one fails or all expected servers have replied.
    fn send_requests(
        &self,
        check: &Check,
        protocol: Protocol,
        destination: &Destination,
        port: u16,
        servers: &mut Outcome,
    ) -> io::Result<()> {
        let source = match check.client {
            Client::Site(address) => address,
            _ => Ipv4Addr::UNSPECIFIED,
        };
        let addresses = match destination {
            Destination::Name(name) => resolve(name, timeout_of(check))?,
            Destination::InStack(address, _) | Destination::Outside(address) => vec![*address],
        };
        let count = check.expected.len();
        for sent in 1..=(REQUESTS_PER_SERVER.end() * count).max(1) {
            for address in &addresses {
                let reply = request(
                    protocol,
                    source,
                    SocketAddrV4::new(*address, port),
                    timeout_of(check),
                )?;
                if !(matches!(destination, Destination::InStack(..)) && reply.starts_with(SITE)) {
                    servers.insert(self.with_member_name(reply));
                }
            }
            if sent >= REQUESTS_PER_SERVER.start() * count && servers.is_superset(&check.expected) {
                break;
            }
        }
        Ok(())
    }

    /// Replaces a container's host name, which is the start of its ID, in a reply.
    fn with_member_name(&self, reply: String) -> String {
        let Some((hostname, port)) = reply.split_once(':') else { return reply };
        let mut members = self.inventory.members.iter();
        match members.find(|member| member.container_id.starts_with(hostname)) {
            Some(member) => format!("{}:{port}", member.name),
            None => reply,
        }
    }

    fn owner_of(&self, address: Ipv4Addr) -> String {
        let mut members = self.inventory.members.iter();
        if let Some(member) =
            members.find(|member| member.addresses.values().any(|own| *own == address))
        {
            return member.name.clone();
        }
        match self.inventory.vips.iter().find(|vip| vip.address == address) {
            Some(vip) => vip_name(&vip.service),
            None if address == SITE_ADDRESS => SITE.to_owned(),
            None => address.to_string(),
        }
    }
}

/// The description of a failed probe.
pub(super) fn describe(error: &io::Error) -> String {
    match error.raw_os_error() {
        // `connect` and `recv` report the timeouts of a socket with these.
        Some(libc::EINPROGRESS) => "no reply to the SYN".to_owned(),
        Some(libc::EAGAIN) => "no reply".to_owned(),
        _ => error.kind().to_string(),
    }
}

fn timeout_of(check: &Check) -> Duration {
    if check.expected.is_empty() { SILENCE } else { REPLY_TIMEOUT }
}
