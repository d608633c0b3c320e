//! A simulation of allocation in a full-size cluster. Raft is left out, since it involves only the
//! few managers. Requests are duplicated and delayed, hosts and managers restart, and the leader's
//! clock is stepped.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::Ipv4AddrRange;
use rand::RngExt;

use super::{run_seeded, seeds};
use crate::HostId;
use crate::ipam::allocator::{AllocRequest, Grant, Pool, Settings};
use crate::raft::types::Random;
use crate::state::{Command, RaftOperation, Reply, Request, Session, State};
use crate::testing::create_network;

const HOST_COUNT: u64 = 1_000;
const NETWORK_COUNT: u64 = 200;
const NETWORKS_PER_HOST: u64 = 5;
const ADDRESS_COUNT: usize = 100_000;

#[derive(Default)]
struct ScaleSimulation {
    state: State,
    time: Duration,
    requests: Vec<Request>,
    /// The holder of each address, according to the replies.
    holders: HashMap<IpAddr, HostId>,
}

impl ScaleSimulation {
    fn apply(&mut self, request: Request) -> Reply {
        self.state.apply(Command { time: self.time, operation: RaftOperation::Serve(request) })
    }

    /// Applies an operation amid random restarts, clock steps and replays, and returns its grant.
    fn allocate(&mut self, host: HostId, op: AllocRequest) -> Grant {
        let serial = self.requests.len() as u64;
        let session = Session { generation: serial / 1_000, start: 0 };
        let request = Request { host, session, serial, requests: vec![op] };
        self.requests.push(request.clone());
        let reply = self.apply(request.clone());
        match Random.random_range(0..1_000) {
            0..5 => {
                let snapshot = serde_json::to_string(&self.state).unwrap();
                self.state = serde_json::from_str(&snapshot).unwrap();
            }
            5..100 => self.time = Duration::from_secs(Random.random_range(0..1_000)),
            _ => {}
        }
        self.apply(self.requests[Random.random_range(0..self.requests.len())].clone());
        assert_eq!(self.apply(request), reply, "a request that comes twice is served once");
        let Reply::Done { mut answers, .. } = reply else { panic!("{reply:?}") };
        answers.remove(0).unwrap()
    }
}

#[test]
fn no_address_is_allocated_twice_among_a_thousand_hosts() {
    seeds(1).for_each(|seed| run_seeded(seed, async { simulate() }));
}

fn simulate() {
    let mut simulation = ScaleSimulation::default();
    let pools = vec![Pool { base: "10.0.0.0/8".parse().unwrap(), length: 21 }];
    simulation.state.allocations.configure(Settings { pools, ..Settings::default() });
    for number in 0..NETWORK_COUNT {
        simulation.allocate(HostId(1), create_network(&format!("net-{number}")));
    }
    let mut blocks = Vec::new();
    while simulation.holders.len() < ADDRESS_COUNT {
        let host = HostId(Random.random_range(1..=HOST_COUNT));
        let number = (host.0 + 40 * Random.random_range(0..NETWORKS_PER_HOST)) % NETWORK_COUNT;
        let network = format!("net-{number}");
        let grant = simulation.allocate(host, AllocRequest::Lease { network, v6: false });
        let Grant::Addresses { network, first: IpAddr::V4(first), last: IpAddr::V4(last) } = grant
        else {
            panic!("{grant:?}")
        };
        for address in Ipv4AddrRange::new(first, last) {
            assert_eq!(simulation.holders.insert(address.into(), host), None, "{address}");
        }
        blocks.push((host, network, first, last));
        if Random.random_range(0..2) == 0 {
            let index = Random.random_range(0..blocks.len());
            let (host, network, first, last) = blocks.swap_remove(index);
            for address in Ipv4AddrRange::new(first, last) {
                simulation.holders.remove(&address.into());
            }
            simulation.allocate(host, AllocRequest::Return { network, first: first.into() });
        }
    }
    let requests = simulation.requests.len();
    println!("figure: {HOST_COUNT} hosts have {ADDRESS_COUNT} addresses after {requests} requests");
}
