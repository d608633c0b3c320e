//! Flows that enter by the host's kernel: clients of published ports, which it DNATs, and the
//! host's own programs.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use config::OUTSIDE;
use config::service::BackendTarget;
use dataplane::wire::protocol;
use hostnet::Setup;
use hostnet::firewall;
use model::Model;

use super::host_kernel::KernelStep;
use super::ingress::{Arrival, RequestError, made, sockets};
use super::packet::frame;
use super::request::{Host, Packet, Protocol, Question};

/// The host's kernel as heddle has set it up.
pub(super) struct HostView<'a> {
    pub(super) model: &'a Model,
    pub(super) setup: &'a Setup,
    /// Whether it is this host's, so that its addresses and its firewall can be consulted.
    pub(super) is_live: bool,
}

impl HostView<'_> {
    /// The frame that the kernel hands to heddle, and the step that drops it before, if one does.
    /// `None` if the flow does not come this way.
    pub(super) fn arrive(
        &self,
        asked: &Question,
        begins: bool,
    ) -> Result<Option<(Arrival, Option<KernelStep>)>, RequestError> {
        let (Packet::Flow(flow), None) = (&asked.packet, &asked.from) else { return Ok(None) };
        let (Host::Address(source), Host::Address(destination)) =
            (&flow.source.host, &flow.destination.host)
        else {
            return Ok(None);
        };
        let link = self.model.networks.get(OUTSIDE).zip(self.model.endpoints.get(OUTSIDE));
        let Some((network, port)) = link.filter(|_| !self.is_endpoint(*source)) else {
            return Ok(None);
        };
        let [client, service] = sockets(flow, [*source, *destination])?;
        let number = match flow.protocol {
            Protocol::Tcp => protocol::TCP,
            Protocol::Udp => protocol::UDP,
            Protocol::Sctp | Protocol::Icmp => 0,
        };
        let (to, note, step) = if let Some(target) = self.target(number, service) {
            let note =
                format!("the host's kernel DNATs {service} to {target} on {}", self.setup.device);
            let ports = Some((client.port(), service.port()));
            let flow = firewall::Flow {
                source: *source,
                destination: target,
                protocol: number,
                ports,
                is_new: true,
            };
            let is_forwarded = self.is_live && self.setup.firewall != config::Firewall::Off;
            let step =
                is_forwarded.then(|| KernelStep::inbound(&flow, &self.setup.device, service.ip()));
            (SocketAddr::new(target, service.port()), Some(note), step)
        } else if self
            .setup
            .subnets
            .iter()
            .any(|one| one.gateway == *source && one.prefix.contains(destination))
        {
            (service, None, None)
        } else {
            return Ok(None);
        };
        let frame =
            frame([port.mac, network.gateway_mac], None, &made(flow, [client, to], begins)?);
        Ok(Some((Arrival { port: port.id, frame, ends: Some([client, service]), note }, step)))
    }

    fn is_endpoint(&self, address: IpAddr) -> bool {
        let place = BackendTarget::Address(address, None);
        self.model
            .networks
            .values()
            .any(|network| self.model.resident(network.id, &place).is_some())
    }

    /// The DNAT target of a published port, unless AF_XDP takes it first.
    fn target(&self, protocol: u8, to: SocketAddr) -> Option<IpAddr> {
        let underlay = self.model.underlay.as_deref();
        let is_underlay = underlay.is_some_and(|own| own.address == to.ip());
        let mut bypassed = self.setup.bypassed.iter();
        let is_bypassed = is_underlay
            && bypassed.any(|(own, ports)| *own == protocol && ports.contains(&to.port()));
        let is_local = is_underlay || !self.is_live || UdpSocket::bind((to.ip(), 0)).is_ok();
        self.setup
            .target(protocol, to)
            .filter(|_| is_local && !is_bypassed && !to.ip().is_loopback())
    }
}
