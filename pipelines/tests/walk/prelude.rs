//! The harness, the builders of frames and tables, and the types that most tests use.

pub(crate) use std::collections::BTreeSet;
pub(crate) use std::net::{IpAddr, Ipv4Addr};
pub(crate) use std::sync::Arc;
pub(crate) use std::time::Duration;

pub(crate) use dataplane::alloc::allocations;
pub(crate) use dataplane::counters::PortCounters;
pub(crate) use dataplane::ids::{MacAddr, Mtu, PortId, SegmentId, Vni};
pub(crate) use dataplane::memory::{Arena, Geometry};
pub(crate) use dataplane::offload::{Capabilities, Checksum, Gso, Offload};
pub(crate) use dataplane::shm::SharedLines;
pub(crate) use dataplane::time::Nanos;
pub(crate) use dataplane::wire::checksum::Sum;
pub(crate) use dataplane::wire::ipv4::fill_checksum;
pub(crate) use dataplane::wire::protocol;
pub(crate) use dataplane::wire::protocol::{TCP, UDP};
pub(crate) use dataplane::wire::tcp::{ACK, FIN, RST, SYN};
pub(crate) use etherparse::{
    ArpOperation, NetSlice, PacketBuilder, SlicedPacket, TransportSlice, icmpv4,
};
pub(crate) use pipelines::observe::capture::{CaptureSpec, Event, Recording};
pub(crate) use pipelines::observe::filter::Filter;
pub(crate) use pipelines::observe::trace::{TraceEvent, Tracer};
pub(crate) use pipelines::packet::address::Socket;
pub(crate) use pipelines::tables::conntrack::{self, Connection, IdleTimeout, Phase};
pub(crate) use pipelines::tables::policy::{Direction, Policy, Rule, Rules};
pub(crate) use pipelines::tables::published::{Frontend, Published};
pub(crate) use pipelines::tables::rate_limit::RateLimiter;
pub(crate) use pipelines::tables::routes::{Routes, Subnet};
pub(crate) use pipelines::tables::services::{Algorithm, Backend, Service, Services, Settings};
pub(crate) use pipelines::tables::snat::KernelEgress;
pub(crate) use pipelines::tables::{Identity, Isolation, Port, Role, Tables};
pub(crate) use rtrb::RingBuffer;

pub(crate) use crate::bench::*;
pub(crate) use crate::egress_nat::{FROM_HOST, HOST, REMOTE_IPS, SNAT_ADDRESSES, TO_HOST};
pub(crate) use crate::frames::*;
pub(crate) use crate::overlay::{
    PEERS, PEERS6, VNI, VTEP, VTEP6, add_overlay, change_tunnel, overlay_over_v4, vxlan_from,
};
pub(crate) use crate::policy::{ANY, OUTBOUND_ONLY, set_acl};
pub(crate) use crate::published::{
    CLIENT, FROM_ROUTER, PUBLISHED, PUBLISHED_PORT, ROUTER, TO_ROUTER, backend_host, backend_reply,
    backend_socket, icmp_error, publish, quoted,
};
pub(crate) use crate::routing::{add_routing, address};
pub(crate) use crate::service_fragments::fragment_packet;
pub(crate) use crate::services::{
    VIP, VIPS, service, set_backends, set_services, with_backends, with_settings,
};
