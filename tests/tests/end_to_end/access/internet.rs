//! A stand-in for the internet, with a name server that records what it is asked.

use std::sync::Mutex;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::{A, CNAME, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use protocols::dns::framed;
use tests::prelude::*;

use crate::dns::read_framed;

/// The names with a fixed address.
pub(super) const SITES: [(&str, &str); 6] = [
    ("example.org", "203.0.113.1"),
    ("www.example.org", "203.0.113.2"),
    ("a.b.example.org", "203.0.113.3"),
    ("badexample.org", "203.0.113.4"),
    ("example.net", "203.0.113.5"),
    ("lan.example.org", "192.168.77.1"),
];
/// Leads through two CNAME records of another domain to an address that differs in each answer.
pub(super) const ROTATING_SITE: &str = "mirror.example.org";
/// Has more addresses than fit a datagram, and others in each answer. The client's address is an
/// additional record.
pub(super) const LARGE_SITE: &str = "large.example.org";
/// Has the address from which the query has come.
pub(super) const CLIENT_SITE: &str = "client.example.org";
/// Exists, and has no address.
pub(super) const SRV_NAME: &str = "_sip._tcp.example.com";
/// Every name below it has [`STRANGER`]'s address, although containers have some of these names.
/// The labels `old` and `wide` select a server without EDNS, and an answer of several fragments.
pub(super) const SHOP_DOMAIN: &str = "shop.test";
const STRANGER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 66);
/// A name server that fails, refuses or delays the names below [`SHOP_DOMAIN`] that say so.
pub(super) const FLAKY_SERVER: &str = "203.0.113.53";
/// Has no name server.
pub(super) const DEAD_SERVER: &str = "203.0.113.54";
/// Longer than heddle's own forwarder waits for a server, and shorter than Docker Engine does.
const DELAY: Duration = Duration::from_millis(1800);
const TTL: u32 = 1;

#[derive(Clone, Default)]
pub(crate) struct Internet {
    /// The name and the source of each query.
    queries: Arc<Mutex<Vec<(String, IpAddr)>>>,
}

impl Internet {
    /// Gives `router` the addresses of all sites, and serves DNS at its own `address`.
    pub(super) fn start(router: &Container, address: IpAddr) -> Self {
        router.sh("ip link set lo up");
        for prefix in ["203.0.113.0/24", "198.51.100.0/24", "192.168.77.0/24"] {
            router.sh(&format!("ip route add local {prefix} dev lo"));
        }
        let internet = Self::default();
        internet.serve_dns(router, address);
        internet
    }

    pub(crate) fn serve_dns(&self, namespace: &impl Namespace, address: IpAddr) {
        let server = self.clone();
        serve_udp(namespace.bind_udp((address, 53)), move |query, client| {
            let mut response = server.respond(query, client, address, "udp");
            let limit = Message::from_vec(query).unwrap().max_payload();
            let is_large = response.queries[0].name.to_ascii().starts_with(LARGE_SITE);
            if is_large && response.answers.len() > 20
                || response.to_vec().unwrap().len() > limit.into()
            {
                response.answers.clear();
                response.additionals.clear();
                response.metadata.truncation = true;
            }
            response.to_vec().ok()
        });
        let server = self.clone();
        serve_tcp(namespace.listen((address, 53)), move |mut stream, client| {
            loop {
                let response = server.respond(&read_framed(&mut stream)?, client, address, "tcp");
                stream.write_all(&framed(&response.to_vec().unwrap()))?;
            }
        });
    }

    /// Starts it on the router of a LAN, with a web server that replies `outside`.
    pub(super) fn for_lan<const N: usize>(lan: &Lan<N>) -> Self {
        for host in &lan.hosts {
            host.run("echo nameserver 192.0.2.1 > /etc/resolv.conf");
        }
        serve_tcp(lan.router.listen("0.0.0.0:80"), |mut stream, _| {
            stream.write_all(b"HTTP/1.0 200 OK\r\ncontent-length: 8\r\n\r\noutside\n")?;
            io::copy(&mut stream, &mut io::sink()).map(drop)
        });
        let internet = Self::start(&lan.router, ip("192.0.2.1"));
        internet.serve_dns(&lan.router, ip(FLAKY_SERVER));
        lan.router.set_sysctl("ipv4/icmp_ratemask", "0");
        internet
    }

    /// The queried names that contain `part`.
    pub(super) fn queries_with(&self, part: &str) -> Vec<String> {
        let queries = self.queries.lock().unwrap();
        queries.iter().map(|(name, _)| name.clone()).filter(|name| name.contains(part)).collect()
    }

    /// Takes the queried names, each with the query's source.
    pub(super) fn take_sources(&self) -> Vec<(String, IpAddr)> {
        std::mem::take(&mut self.queries.lock().unwrap())
    }

    fn respond(
        &self,
        bytes: &[u8],
        client: SocketAddr,
        server: IpAddr,
        transport: &str,
    ) -> Message {
        let query = Message::from_vec(bytes).unwrap();
        let wants_authentic_data = query.metadata.authentic_data;
        let mut response = query.into_response();
        response.metadata.authentic_data = wants_authentic_data;
        response.metadata.recursion_available = true;
        let mut owner = response.queries[0].name.clone();
        let name = owner.to_lowercase().to_ascii().trim_end_matches('.').to_owned();
        self.queries.lock().unwrap().push((name.clone(), client.ip()));
        let serial = self.queries_with(&name).len();
        let pooled =
            |number: usize| Ipv4Addr::new(198, 51, 100, u8::try_from(1 + number % 120).unwrap());
        let addresses = match SITES.iter().find(|(site, _)| *site == name) {
            Some((_, address)) => vec![address.parse().unwrap()],
            None if name == ROTATING_SITE => {
                for target in ["edge.cdn.test.", "pool.cdn.test."] {
                    let target = Name::from_ascii(target).unwrap();
                    response.add_answer(Record::from_rdata(
                        owner,
                        TTL,
                        RData::CNAME(CNAME(target.clone())),
                    ));
                    owner = target;
                }
                vec![pooled(serial)]
            }
            None if name == CLIENT_SITE => Vec::from_iter(client.ip().to_string().parse()),
            None if name.ends_with(SHOP_DOMAIN) => shop_addresses(&name, server, &mut response),
            None if name == SRV_NAME => Vec::new(),
            None if name == LARGE_SITE => (serial..serial + 100)
                .map(|number| pooled(number) | Ipv4Addr::new(0, 0, 0, 128))
                .collect(),
            None => {
                response.metadata.response_code = ResponseCode::NXDomain;
                Vec::new()
            }
        };
        if name == LARGE_SITE {
            response.add_additional(Record::from_rdata(owner.clone(), TTL, client.ip().into()));
        }
        // These tell the client which server has seen which query, from where.
        let has_echo = name.ends_with(SHOP_DOMAIN) && addresses.len() <= 1
            || response.metadata.response_code == ResponseCode::NXDomain;
        if has_echo {
            let query =
                String::from_iter(bytes[2..].iter().take(120).map(|it| format!("{it:02x}")));
            let path = format!("{transport} from {} to {server}", client.ip());
            let data = RData::TXT(
                TXT::try_new([path, query].map(String::into_bytes).into_iter()).unwrap(),
            );
            response.add_additional(Record::from_rdata(owner.clone(), 0, data));
        }
        let ttl = if name.ends_with(SHOP_DOMAIN) { 0 } else { TTL };
        if response.queries[0].query_type == RecordType::A {
            for address in addresses {
                response.add_answer(Record::from_rdata(owner.clone(), ttl, RData::A(A(address))));
            }
        }
        response
    }
}

fn shop_addresses(name: &str, server: IpAddr, response: &mut Message) -> Vec<Ipv4Addr> {
    let label = name.split('.').next().unwrap();
    response.metadata.response_code = match (label, server == ip(FLAKY_SERVER)) {
        ("old", _) if response.edns.take().is_some() => ResponseCode::FormErr,
        ("failing", true) => ResponseCode::ServFail,
        ("refused", true) => ResponseCode::Refused,
        ("wide", _) => return (1..=120).map(|host| Ipv4Addr::new(198, 51, 100, host)).collect(),
        ("slow", true) => {
            thread::sleep(DELAY);
            return vec![STRANGER];
        }
        _ => return vec![STRANGER],
    };
    Vec::new()
}
