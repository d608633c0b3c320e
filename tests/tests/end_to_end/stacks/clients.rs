//! Clients at the site that use the published ports while a step is in progress.

use std::net::SocketAddrV4;

use tests::prelude::*;

use super::inventory::Inventory;
use super::layout::{SITE_ADDRESS, public_address};
use super::observation::{REPLY_TIMEOUT, describe};
use super::probe::request;
use super::stack::{Protocol, Stack};
use super::step::Step;
use super::swarm::Swarm;

const INTERVAL: Duration = Duration::from_millis(50);

/// A client for each host and port, with its description.
pub(super) struct Clients(Vec<(String, Repeater<Option<Failure>>)>);

/// The start of a failed request, counted from the start of the step, and its error.
type Failure = (Duration, String);

impl Clients {
    /// Starts clients of the ingress ports that the step must not disturb. They use TCP only: with
    /// IPVS too, a datagram is lost if its source port was last used for a task that has stopped.
    pub(super) fn start(swarm: &Swarm, step: &Step, stack: &Stack, inventory: &Inventory) -> Self {
        let mut clients = Vec::new();
        for service in &stack.services {
            if !step.keeps_serving(service) || service.replicas == Some(0) {
                continue;
            }
            let ports = inventory.ingress_ports[&service.name].iter();
            for port in ports.filter(|port| port.protocol == Protocol::Tcp) {
                for host in swarm.layout.hosts() {
                    let server = SocketAddrV4::new(public_address(host), port.published.unwrap());
                    let name = format!("{} at {server}", service.name);
                    clients.push((name, repeat_request(swarm.wiring.site.reopen(), server)));
                }
            }
        }
        Self(clients)
    }

    /// Stops the clients, and describes each one that had failures.
    pub(super) fn stop(self) -> Vec<String> {
        let summary = |(name, client): (String, Repeater<Option<Failure>>)| {
            let results = client.stop();
            let failures: Vec<_> = results.iter().flatten().collect();
            let (first, error) = failures.first()?;
            let (last, _) = failures.last()?;
            let share = format!("{} of {} requests", failures.len(), results.len());
            Some(format!(
                "{share} to {name} failed, from {first:.1?} to {last:.1?} into the step: {error}"
            ))
        };
        self.0.into_iter().filter_map(summary).collect()
    }
}

fn repeat_request(site: Netns, server: SocketAddrV4) -> Repeater<Option<Failure>> {
    let started = Instant::now();
    Repeater::start(move || {
        thread::sleep(INTERVAL);
        site.enter().unwrap();
        let time = started.elapsed();
        let error = request(Protocol::Tcp, SITE_ADDRESS, server, REPLY_TIMEOUT).err()?;
        Some((time, describe(&error)))
    })
}
