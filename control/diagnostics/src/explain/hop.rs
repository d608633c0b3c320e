//! Follows a flow through the host's kernel to the frame that the kernel passes to heddle: after
//! DNAT, through the proxy, or routed to a network or a linked site.

use std::net::{IpAddr, SocketAddr};

use dataplane::ids::{MacAddr, PortId};
use hostnet::firewall;
use pipelines::packet::proxy_option::ProxyOption;

use super::from_host::{HostKernel, firewall_flow};
use super::host_kernel::KernelVerdict;
use super::ingress::{IngressFrame, RequestError, build_packet, socket_addresses};
use super::packet::build_frame;
use super::request::{Flow, Host};

/// What the kernel does with a packet.
#[derive(Debug, Clone, Default)]
pub(super) struct Hop {
    /// The frame that heddle receives next, if any.
    pub(super) frame: Option<IngressFrame>,
    /// The result of routing and filtering, unless the packet is the host's own.
    pub(super) verdict: Option<KernelVerdict>,
}

/// A packet in the kernel.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transit<'a> {
    pub(super) flow: &'a Flow,
    pub(super) sockets: [SocketAddr; 2],
    pub(super) is_syn: bool,
    pub(super) input: Input<'a>,
}

/// Where the kernel has a packet from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Input<'a> {
    /// A program on the host.
    Host,
    /// A card or another foreign device. Its name is empty if it is unknown.
    Outside(&'a str),
    /// One of heddle's devices.
    Heddle(&'a str),
}

/// A way from the kernel into heddle.
pub(super) struct Outlet<'a> {
    pub(super) port: PortId,
    /// The frame's source and destination.
    pub(super) macs: [MacAddr; 2],
    pub(super) device: &'a str,
}

impl Hop {
    pub(super) const fn of_frame(frame: IngressFrame) -> Self {
        Self { frame: Some(frame), verdict: None }
    }

    const fn end(verdict: KernelVerdict) -> Self {
        Self { frame: None, verdict: Some(verdict) }
    }
}

impl Transit<'_> {
    fn headers(&self) -> firewall::Flow {
        firewall::Flow { is_new: self.is_syn, ..firewall_flow(self.flow, self.sockets) }
    }

    const fn device(&self) -> Option<&str> {
        match self.input {
            Input::Host => None,
            Input::Outside(device) | Input::Heddle(device) => Some(device),
        }
    }

    fn leave_by(
        &self,
        outlet: &Outlet<'_>,
        sockets: [SocketAddr; 2],
        note: Option<String>,
    ) -> Result<IngressFrame, RequestError> {
        let frame = build_frame(outlet.macs, None, &build_packet(self.flow, sockets, self.is_syn)?);
        Ok(IngressFrame { note, ..IngressFrame::new(outlet.port, frame, Some(sockets)) })
    }
}

impl HostKernel<'_> {
    /// The first hop of a flow. `None` if the flow does not start in the kernel.
    pub(super) fn first_hop(&self, flow: &Flow, is_syn: bool) -> Result<Option<Hop>, RequestError> {
        let Host::Address(source) = flow.source.host else { return Ok(None) };
        let Host::Address(destination) = flow.destination.host else { return Ok(None) };
        if self.is_endpoint(source) || self.linked_peer(source).is_some() {
            return Ok(None);
        }
        let sockets = socket_addresses(flow, [source, destination])?;
        let device = self.device_towards(source);
        let input = device.as_deref().map_or(Input::Host, Input::Outside);
        if input != Input::Host && self.is_for_underlay(flow, sockets[1]) {
            return Ok(None);
        }
        let transit = Transit { flow, sockets, is_syn, input };
        if let Some(hop) = self.publish(&transit)? {
            return Ok(Some(self.at_holder(&transit, hop)));
        }
        // A network's other machines, and the routers of its LAN, do not pass the kernel.
        let is_in_network = self.network_with(source).is_some() || self.is_on_lan(destination);
        if is_in_network && !self.is_gateway(source) && !self.is_link_address(source) {
            return Ok(None);
        }
        Ok(self.route(&transit)?.or_else(|| self.beside_heddle(&transit)))
    }

    /// The hop of a packet that heddle has passed to the kernel. `None` if it ends at the host, or
    /// leaves by a foreign device.
    pub(super) fn next_hop(&self, transit: &Transit<'_>) -> Result<Option<Hop>, RequestError> {
        self.publish(transit)?.map_or_else(|| self.route(transit), |hop| Ok(Some(hop)))
    }

    /// The hop of a packet for a published port or a floating address.
    fn publish(&self, transit: &Transit<'_>) -> Result<Option<Hop>, RequestError> {
        let Transit { flow, sockets: sockets @ [client, service], is_syn, .. } = *transit;
        let option = ProxyOption::new(client, service.ip());
        if let Some(frame) = self.build_proxy_frame(flow, sockets, option, is_syn) {
            let headers = firewall_flow(flow, sockets);
            let verdict =
                self.is_live.then(|| KernelVerdict::for_proxy(&headers, &self.setup.device));
            return Ok(Some(Hop { frame: Some(frame), verdict }));
        }
        let target = self.dnat_target(transit);
        match target.and_then(|to| Some((to, self.network_outlet(to.ip())?))) {
            Some((to, outlet)) => self.translate(transit, to, &outlet).map(Some),
            None => Ok(self
                .is_floating(service.ip())
                .then(|| Hop::end(KernelVerdict::for_floating(flow.protocol, service)))),
        }
    }

    fn translate(
        &self,
        transit: &Transit<'_>,
        to: SocketAddr,
        outlet: &Outlet<'_>,
    ) -> Result<Hop, RequestError> {
        let [client, service] = transit.sockets;
        let mut source = client;
        if let Input::Heddle(input) = transit.input {
            if self.setup.is_internal(input) {
                return Ok(Hop::end(KernelVerdict::for_internal_client()));
            }
            source.set_ip(self.setup.source_after_dnat(input, client.ip(), to.ip()));
        }
        let note = format!("the host's kernel DNATs {service} to {to} on {}", outlet.device);
        let is_filtered = self.is_live && self.setup.firewall != config::Firewall::Off;
        let verdict = is_filtered.then(|| {
            let headers = firewall_flow(transit.flow, [client, to]);
            KernelVerdict::for_inbound(&headers, [&self.setup.device, outlet.device], service.ip())
        });
        Ok(Hop { frame: Some(transit.leave_by(outlet, [source, to], Some(note))?), verdict })
    }

    /// The hop of a packet that the kernel routes into a network or a link.
    fn route(&self, transit: &Transit<'_>) -> Result<Option<Hop>, RequestError> {
        let [mut source, to] = transit.sockets;
        let linked = self.linked_peer(to.ip());
        let outlet = match linked {
            Some((link, peer)) => Outlet {
                port: link.port.id,
                macs: [link.port.mac, peer.mac],
                device: link.device(),
            },
            None if self.is_gateway(to.ip()) => return Ok(None),
            None => match self.network_outlet(to.ip()) {
                Some(outlet) => outlet,
                None => return Ok(None),
            },
        };
        let mut verdict = transit.device().map(|device| self.forward(&transit.headers(), device));
        if verdict.as_ref().is_some_and(|verdict| !verdict.may_leave_by(outlet.device)) {
            return Ok(verdict.map(Hop::end));
        }
        if transit.device().is_some_and(|input| {
            self.setup.closes_link_to([input, outlet.device], &transit.headers())
        }) {
            return Ok(Some(Hop::end(KernelVerdict::for_closed_link())));
        }
        if let Input::Heddle(input) = transit.input {
            let own = linked
                .map_or_else(|| self.gateway_for(to.ip()), |(link, _)| link.source_for(to.ip()));
            source.set_ip(self.setup.source_after_routing(
                [input, outlet.device],
                source.ip(),
                to.ip(),
                own,
            ));
        }
        if let Some((link, _)) = linked
            && transit.device() != Some(link.device())
            && !link.is_own(source.ip())
        {
            verdict = Some(KernelVerdict::for_unlisted_source(source.ip(), &link.port.spec.name));
        }
        Ok(Some(Hop { frame: Some(transit.leave_by(&outlet, [source, to], None)?), verdict }))
    }

    /// The verdict for a packet that is not translated.
    pub(super) fn forward(&self, headers: &firewall::Flow, input: &str) -> KernelVerdict {
        let is_closed =
            !self.is_gateway(headers.destination) && self.setup.is_closed_to(input, headers);
        let closed =
            is_closed.then(|| KernelVerdict::for_closed_network(self.is_own_device(input)));
        let verdict =
            KernelVerdict::for_routed(headers, [&self.setup.device, input], closed, self.is_live);
        if self.is_unlisted(headers.destination) && !verdict.is_for_host() {
            return verdict.beside_links(headers.destination);
        }
        verdict
    }

    /// The end of a packet that is for the host, or from this site for an address that no link
    /// leads to.
    fn beside_heddle(&self, transit: &Transit<'_>) -> Option<Hop> {
        let [source, to] = transit.sockets.map(|socket| socket.ip());
        if self.device_towards(to).is_none() {
            return Some(Hop::end(KernelVerdict::for_unpublished_port()));
        }
        let is_of_site = self.model.routed_links().iter().any(|link| link.is_own(source));
        (is_of_site && self.is_unlisted(to))
            .then(|| Hop::end(KernelVerdict::for_unlisted_destination(to)))
    }

    /// Whether an address may be another site's, and no link lists it.
    fn is_unlisted(&self, address: IpAddr) -> bool {
        let is_private = match address {
            IpAddr::V4(address) => address.is_private(),
            IpAddr::V6(address) => address.is_unique_local(),
        };
        let links = self.model.routed_links();
        is_private
            && !links.is_empty()
            && self.network_with(address).is_none()
            && links.iter().all(|link| !link.is_own(address) && link.peer_with(address).is_none())
    }

    /// Accounts for the host that an external client's packet for a floating address arrives at.
    fn at_holder(&self, transit: &Transit<'_>, mut hop: Hop) -> Hop {
        let address = transit.sockets[1].ip();
        let holder = self.other_holders.get(&address).filter(|_| transit.input != Input::Host);
        match (holder, &mut hop.frame) {
            (None, _) => hop,
            (Some(Some(holder)), Some(IngressFrame { note, .. })) => {
                let held = format!("{holder} holds {address}: showing the path if this host did");
                *note = Some(note.iter().fold(held, |held, note| format!("{held}; {note}")));
                hop
            }
            (Some(Some(_)), None) if self.setup.is_floating(address) => hop,
            (Some(holder), _) => Hop::end(KernelVerdict::for_unheld(address, holder.as_deref())),
        }
    }
}
