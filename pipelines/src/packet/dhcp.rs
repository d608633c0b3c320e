//! The UDP ports of DHCP and DHCPv6.

/// The UDP port of DHCP servers (RFC 2131, 4.1).
pub const DHCP_SERVER_PORT: u16 = 67;
/// The UDP port of DHCP clients.
pub const DHCP_CLIENT_PORT: u16 = 68;
/// The UDP port of DHCPv6 clients (RFC 8415, 7.2).
pub const DHCP6_CLIENT_PORT: u16 = 546;
/// The UDP port of DHCPv6 servers.
pub const DHCP6_SERVER_PORT: u16 = 547;

pub(crate) const PORTS: [u16; 4] =
    [DHCP_SERVER_PORT, DHCP_CLIENT_PORT, DHCP6_CLIENT_PORT, DHCP6_SERVER_PORT];
