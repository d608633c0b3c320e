//! A client and three replicas behind a virtual IP, connected by heddle or by the kernel.

use std::net::{IpAddr, Ipv4Addr};

use super::programs::{SERVER_PORTS, Service};
use crate::compare::Comparison;
use crate::lab::Result;
use crate::lab::bridge::{self, Member};
use crate::lab::host::Container;
use crate::lab::network::{self, DEVICE, Kind};
use crate::lab::overlay::{Encryption, HostKind, Plan, Topology, WEB};
use crate::lab::peers::nat::dnat_rules;
use crate::lab::switch::Switch;
use crate::lab::underlay::Underlay;

const VIP: Ipv4Addr = Ipv4Addr::new(10, 200, 1, 200);

/// The indices of the client's container and of the replicas' containers in the network.
const CONTAINER_INDICES: [u8; 4] = [0, 1, 2, 3];

/// How the client and the server replicas are distributed over hosts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HostLayout {
    OneHost,
    /// The replicas are on a second host.
    Overlay,
    /// The replicas are on a second host, and heddle encrypts the overlay.
    Encrypted,
}

impl HostLayout {
    pub(super) const ALL: [Self; 3] = [Self::OneHost, Self::Overlay, Self::Encrypted];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::OneHost => "one host",
            Self::Overlay => "overlay",
            Self::Encrypted => "encrypted",
        }
    }
}

pub(super) struct Deployment {
    /// The client's container, followed by the server replicas' containers.
    containers: Vec<Container>,
    switches: Vec<Switch>,
}

impl Deployment {
    pub(super) fn start(
        context: &Comparison<'_>,
        kind: HostKind,
        hosts: HostLayout,
        has_underlay_offloads: bool,
    ) -> Result<Self> {
        let name = context.unique_name("apps");
        let deployment = if hosts == HostLayout::OneHost {
            Self::on_one_host(context, &name, kind)?
        } else {
            let underlay = Underlay { plain: has_underlay_offloads, ..Underlay::default() };
            let mut plan = Plan::new(&format!("{name}-"), underlay).host(kind, 1).host(kind, 3);
            let is_encrypted = hosts == HostLayout::Encrypted && kind == HostKind::Heddle;
            plan.encryption = is_encrypted.then_some(Encryption::Agreed);
            plan.kind = Kind::plugin_default(is_encrypted);
            plan.settings.more = service_toml();
            let topology = Topology::start(context.lab, &context.options.heddle, plan)?;
            let (containers, switches) = topology.into_parts();
            Self { containers, switches }
        };
        if kind == HostKind::Kernel {
            let rules = dnat_rules("output", VIP.into(), &replica_addresses());
            deployment.containers[0].load_nft_rules(&rules)?;
        }
        Ok(deployment)
    }

    fn on_one_host(context: &Comparison<'_>, name: &str, kind: HostKind) -> Result<Self> {
        let lab = context.lab;
        let containers = lab.containers(name, CONTAINER_INDICES.len())?;
        if kind == HostKind::Kernel {
            let addresses = CONTAINER_INDICES.map(|member| WEB.addresses(member));
            bridge::connect(lab, name, 1500, &Member::list(&containers, DEVICE, &addresses))?;
            return Ok(Self { containers, switches: Vec::new() });
        }
        let host = lab.container(name)?;
        let mut config = network::host_toml(lab, &host, &[]) + &WEB.to_toml(&[]);
        for (member, container) in CONTAINER_INDICES.into_iter().zip(&containers) {
            config += &network::port(&WEB, Kind::plugin_default(false), member, container);
        }
        let switch =
            Switch::start(lab, &host, &context.options.heddle, &(config + &service_toml()))?;
        lab.wait_until_running(DEVICE, &containers)?;
        Ok(Self { containers, switches: vec![switch] })
    }

    pub(super) fn service(&self) -> Service<'_> {
        let replicas = self.containers[1..].iter().zip(replica_addresses()).collect();
        Service { client: &self.containers[0], address: VIP.into(), replicas }
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.switches.iter().map(Switch::pid).collect()
    }
}

fn replica_addresses() -> Vec<IpAddr> {
    CONTAINER_INDICES[1..].iter().map(|&member| WEB.member_ips(member)[0]).collect()
}

fn service_toml() -> String {
    let backend_toml = |address| format!("{{ address = \"{address}\" }}");
    let backends: Vec<_> = replica_addresses().into_iter().map(backend_toml).collect();
    format!(
        "\n[[service]]\nname = \"front\"\nnetwork = \"{}\"\nvip = \"{VIP}\"\nports = {SERVER_PORTS:?}\n\
         backends = [{}]\n",
        WEB.name,
        backends.join(", ")
    )
}
