//! A simulation of allocation in a full-size cluster. Raft is left out, since it involves only the
//! few managers. Requests are duplicated and delayed, hosts and managers restart, and the leader's
//! clock is stepped.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::Ipv4AddrRange;
use rand::Rng;

use super::super::HostId;
use super::super::state::{Command, RaftOperation, Reply, Request, Session, State};
use super::{SeedReporter, seeds};
use crate::ipam::allocator::{AllocRequest, Grant, Pool, Settings};
use crate::raft::types::{self, Random};

const HOSTS: u64 = 1_000;
const NETWORKS: u64 = 200;
/// Networks that a host is on.
const EACH: u64 = 5;
const ADDRESSES: usize = 100_000;

#[derive(Default)]
struct ScaleSimulation {
    state: State,
    time: Duration,
    /// All that there have been.
    requests: Vec<Request>,
    /// Who has each address, as hosts have heard.
    holders: HashMap<IpAddr, HostId>,
}

impl ScaleSimulation {
    fn apply(&mut self, request: Request) -> Reply {
        self.state.apply(Command { time: self.time, wish: RaftOperation::Serve(request) })
    }

    /// What a host is given, whatever else happens meanwhile.
    fn ask(&mut self, host: HostId, ask: AllocRequest) -> Grant {
        let serial = self.requests.len() as u64;
        let session = Session { generation: serial / 1_000, start: 0 };
        let request = Request { host, session, serial, asks: vec![ask] };
        self.requests.push(request.clone());
        let reply = self.apply(request.clone());
        match Random.gen_range(0..1_000) {
            0..5 => {
                let snapshot = serde_json::to_string(&self.state).unwrap();
                self.state = serde_json::from_str(&snapshot).unwrap();
            }
            5..100 => self.time = Duration::from_secs(Random.gen_range(0..1_000)),
            _ => {}
        }
        self.apply(self.requests[Random.gen_range(0..self.requests.len())].clone());
        assert_eq!(self.apply(request), reply, "a request that comes twice is served once");
        let Reply::Done { mut answers, .. } = reply else { panic!("{reply:?}") };
        answers.remove(0).unwrap()
    }
}

#[test]
fn a_thousand_hosts_are_given_no_address_twice() {
    for seed in seeds(1) {
        let _named = SeedReporter(seed);
        types::seed(seed);
        let mut throng = ScaleSimulation::default();
        let pools = vec![Pool { base: "10.0.0.0/8".parse().unwrap(), length: 21 }];
        throng.state.allocations.configure(Settings { pools, ..Settings::default() });
        for number in 0..NETWORKS {
            let (name, settings) = (format!("net-{number}"), String::new());
            throng.ask(
                HostId(1),
                AllocRequest::CreateNetwork { name, subnets: None, vni: None, settings },
            );
        }
        let mut slices = Vec::new();
        while throng.holders.len() < ADDRESSES {
            let host = HostId(Random.gen_range(1..=HOSTS));
            let network = format!("net-{}", (host.0 + 40 * Random.gen_range(0..EACH)) % NETWORKS);
            let grant = throng.ask(host, AllocRequest::Lease { network, v6: false });
            let Grant::Addresses { network, first: IpAddr::V4(first), last: IpAddr::V4(last) } =
                grant
            else {
                panic!("{grant:?}")
            };
            for address in Ipv4AddrRange::new(first, last) {
                assert_eq!(throng.holders.insert(address.into(), host), None, "{address}");
            }
            slices.push((host, network, first, last));
            if Random.gen_range(0..2) == 0 {
                let (host, network, first, last) =
                    slices.swap_remove(Random.gen_range(0..slices.len()));
                Ipv4AddrRange::new(first, last)
                    .for_each(|one| _ = throng.holders.remove(&one.into()));
                throng.ask(host, AllocRequest::Return { network, first: first.into() });
            }
        }
        println!(
            "figure: {HOSTS} hosts have {ADDRESSES} addresses after {} requests",
            throng.requests.len()
        );
    }
}
