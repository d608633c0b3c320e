//! The host's upstream DNS resolvers: `/etc/resolv.conf`, read as glibc reads it
//! (`resolv/res_init.c`) and reloaded periodically.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base::privileges::PrivilegedHelper;
use netdev::netlink::Netlink;
use rustix::io::Errno;

use super::DNS_PORT;

/// The name servers of a `resolv.conf`. Other directives, including `options`, are ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvConf {
    /// At most three servers, in order of preference; 127.0.0.1 if no line has a valid address.
    pub servers: Vec<SocketAddr>,
    /// The `nameserver` lines that are ignored, each with the reason.
    pub unusable: Vec<UnusableLine>,
}

/// A `nameserver` line that is ignored. `Display` escapes its text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {number}, {text:?}: {fault}")]
pub struct UnusableLine {
    /// The line number, from 1.
    pub number: usize,
    /// The first 100 characters of the line, not escaped.
    pub text: String,
    /// Why the line is unusable.
    pub(crate) fault: LineFault,
}

/// Why a `nameserver` line is unusable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LineFault {
    /// White space precedes the keyword.
    #[error("`nameserver` must be at the start of the line")]
    Indented,
    /// The word after the keyword is missing or is not an IP address.
    #[error("expected an IP address, followed by a space, a tab or the end of the line")]
    InvalidAddress,
    /// A link-local address has no zone, or its zone is not an interface. As in glibc, the line
    /// counts towards the limit of three.
    #[error("a link-local address needs the name of an existing interface, as in fe80::1%eth0")]
    InvalidZone,
    /// Three earlier lines have valid addresses.
    #[error("only the first three name servers are used")]
    OverLimit,
}

impl ResolvConf {
    /// Path of the host's resolver configuration.
    pub const PATH: &str = "/etc/resolv.conf";

    /// Parses the text of a `resolv.conf`. Zones are looked up among the interfaces of the calling
    /// thread's network namespace.
    pub fn parse(text: &str) -> Self {
        Self::parse_with(text, |name| Netlink::open().ok()?.index_of(name))
    }

    /// Reads and parses a file. As in glibc, a missing or inaccessible file counts as empty.
    ///
    /// # Errors
    ///
    /// Other errors of the system, such as a lack of descriptors.
    pub fn read(path: impl AsRef<Path>) -> io::Result<Self> {
        read_text(path.as_ref()).map(|text| Self::parse(&text))
    }

    /// The host's name servers as Docker Engine reads them: it ignores the white space around a
    /// line, and has no default.
    pub(super) fn servers_of_engine() -> io::Result<Vec<SocketAddr>> {
        let text = read_text(Self::PATH.as_ref())?;
        let index_of = |name: &str| Netlink::open().ok()?.index_of(name);
        let servers = text.lines().filter_map(|line| parse_line(line.trim(), index_of)?.ok());
        Ok(servers.take(MAX_NAMESERVERS).collect())
    }

    pub(super) fn parse_with(text: &str, index_of: impl Fn(&str) -> Option<u32>) -> Self {
        let mut servers = Vec::new();
        let mut unusable = Vec::new();
        let mut valid_count = 0;
        // `str::lines` is not used, because glibc takes a carriage return as part of the address.
        for (number, line) in (1..).zip(text.split('\n')) {
            let Some(server) = parse_line(line, &index_of) else { continue };
            valid_count += usize::from(server.is_ok());
            let fault = match server {
                Err(fault) => fault,
                Ok(_) if valid_count > MAX_NAMESERVERS => LineFault::OverLimit,
                Ok(server) if lacks_zone(server) => LineFault::InvalidZone,
                Ok(server) => {
                    servers.push(server);
                    continue;
                }
            };
            let text = line.chars().take(MAX_QUOTED_CHARS).collect();
            unusable.push(UnusableLine { number, text, fault });
        }
        if valid_count == 0 {
            servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
        }
        Self { servers, unusable }
    }
}

#[derive(Debug, Default)]
pub(super) struct SystemResolvers {
    upstreams: Arc<[SocketAddr]>,
    /// The unusable `nameserver` lines that have already been logged.
    logged_lines: Vec<UnusableLine>,
    pub(super) next_reload: Duration,
}

impl SystemResolvers {
    /// The host's resolvers, reloaded if they are older than [`RELOAD_INTERVAL`]. Even an unchanged
    /// file is parsed again, because the interface named in an IPv6 zone may have appeared or
    /// changed its index.
    pub(super) fn upstreams(
        &mut self,
        helper: &PrivilegedHelper,
        now: Duration,
    ) -> Arc<[SocketAddr]> {
        if now >= self.next_reload {
            self.next_reload = now.saturating_add(RELOAD_INTERVAL);
            match helper.ask(|| ResolvConf::read(ResolvConf::PATH)).flatten() {
                Ok(conf) => self.update(conf),
                Err(error) => tracing::debug!(%error, "cannot read {}", ResolvConf::PATH),
            }
        }
        Arc::clone(&self.upstreams)
    }

    fn update(&mut self, ResolvConf { servers, unusable }: ResolvConf) {
        if unusable != self.logged_lines {
            for line in unusable.iter().take(MAX_WARNINGS) {
                tracing::warn!("ignoring a name server in {}: {line}", ResolvConf::PATH);
            }
        }
        self.upstreams = servers.into();
        self.logged_lines = unusable;
    }
}

fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)) {
        Err(error) if !is_permanent(&error) => Err(error),
        _ => Ok(String::from_utf8_lossy(&bytes).into_owned()),
    }
}

/// The address on a `nameserver` line; `None` for any other line.
fn parse_line(
    line: &str,
    index_of: impl Fn(&str) -> Option<u32>,
) -> Option<Result<SocketAddr, LineFault>> {
    let mut words = line.split([' ', '\t']).filter(|word| !word.is_empty());
    words.next().filter(|word| *word == NAMESERVER_KEYWORD)?;
    if !line.starts_with(NAMESERVER_KEYWORD) {
        return Some(Err(LineFault::Indented));
    }
    let address_text = words.next().unwrap_or_default();
    let ipv4 = parse_ipv4(address_text).map(|address| SocketAddr::from((address, DNS_PORT)));
    Some(ipv4.or_else(|| parse_ipv6(address_text, index_of)).ok_or(LineFault::InvalidAddress))
}

/// An address in the notation of inet_aton(3): one to four numbers, of which the last fills the
/// remaining bytes.
fn parse_ipv4(word: &str) -> Option<Ipv4Addr> {
    let numbers: Vec<u32> = word.split('.').map(parse_c_integer).collect::<Option<_>>()?;
    let (last_number, leading_numbers) = numbers.split_last().filter(|_| numbers.len() <= 4)?;
    let mut octets = last_number.to_be_bytes();
    for (octet, number) in octets.iter_mut().zip(leading_numbers) {
        *octet = u8::try_from(*number).ok().filter(|_| *octet == 0)?;
    }
    Some(octets.into())
}

/// A decimal, octal (`0`) or hexadecimal (`0x`) number without a sign.
fn parse_c_integer(text: &str) -> Option<u32> {
    let (digits, radix) = match text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        Some(digits) => (digits, 16),
        None => (text, if text.starts_with('0') { 8 } else { 10 }),
    };
    u32::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))
}

/// Parses an IPv6 address with an optional zone (RFC 4007, 11): an interface name or index. The
/// scope ID is 0 if the zone is invalid or the address needs none.
fn parse_ipv6(word: &str, index_of: impl Fn(&str) -> Option<u32>) -> Option<SocketAddr> {
    let (address, zone) = word.split_once('%').unwrap_or((word, ""));
    let address: Ipv6Addr = address.parse().ok()?;
    let numeric_zone = || zone.parse().ok().filter(|_| !zone.starts_with('+'));
    let scope_id =
        address.is_unicast_link_local().then(|| index_of(zone).or_else(numeric_zone)).flatten();
    Some(SocketAddrV6::new(address, DNS_PORT, 0, scope_id.unwrap_or(0)).into())
}

fn lacks_zone(server: SocketAddr) -> bool {
    matches!(server, SocketAddr::V6(v6) if v6.ip().is_unicast_link_local() && v6.scope_id() == 0)
}

/// Whether a file error is permanent, such as a missing or inaccessible file, so that a retry would
/// not help.
fn is_permanent(error: &io::Error) -> bool {
    use ErrorKind::{IsADirectory, NotADirectory, NotFound, PermissionDenied};
    matches!(error.kind(), NotFound | PermissionDenied | IsADirectory | NotADirectory)
        || Errno::from_io_error(error) == Some(Errno::LOOP)
}

const NAMESERVER_KEYWORD: &str = "nameserver";
/// `MAXNS` in glibc's `resolv.h`.
pub(super) const MAX_NAMESERVERS: usize = 3;
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
const MAX_FILE_BYTES: u64 = 1 << 20;
const MAX_QUOTED_CHARS: usize = 100;
const MAX_WARNINGS: usize = 16;
