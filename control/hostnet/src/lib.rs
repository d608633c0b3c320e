//! The host's own network stack: routes, NAT, IP forwarding and firewalls.
#![forbid(unsafe_code)]
