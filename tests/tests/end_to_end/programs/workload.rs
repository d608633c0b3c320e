//! The traffic patterns of the clients.

use tests::prelude::*;

use super::local::HOST_SOURCE_ADDRESSES;
use super::process::{Client, Server, Session};
use super::program::{DNS_PORTS, Program, Reply};

/// The result of one client-server exchange: a description of what the client observed, or its
/// error message.
pub(super) type Exchange = Result<String, String>;

const NO_BANNER: &str = "connected, but no greeting arrived";

/// The number of connections per workload. The probability that they miss one of three backends is
/// 3 × (2/3)^47, or 2e-8.
const CONNECTIONS: u16 = 47;
/// The time between the starts of two connections.
const INTERVAL: Duration = Duration::from_millis(25);
const POOL_SIZE: u16 = 5;
/// How long pooled connections stay idle: longer than the 3 s after which idle offloaded flows are
/// removed from the kernel.
pub(super) const IDLE_TIME: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Case {
    pub(super) workload: Workload,
    pub(super) program: Program,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Workload {
    /// Connections that idle and resume.
    Pool,
    /// An upload and a download, with compared contents.
    Bulk,
    /// Short connections at a steady rate. Over UDP, one server socket has many clients.
    Short,
    /// Clients at a steady rate that send nothing, and wait for the server to speak first.
    Greeting,
    /// One UDP socket queries many servers.
    ManyServers,
}

impl Case {
    /// Every program with every workload that applies to it.
    pub(super) fn all() -> Vec<Self> {
        let cases_of = |program| Workload::ALL.map(|workload| Self { workload, program });
        Program::ALL.into_iter().flat_map(cases_of).filter(Self::is_applicable).collect()
    }

    fn is_applicable(&self) -> bool {
        match self.workload {
            Workload::Pool | Workload::Short => true,
            Workload::Bulk => self.program.spec().bulk_script.is_some(),
            Workload::Greeting => self.program.spec().banner.is_some(),
            Workload::ManyServers => self.program == Program::Dnsmasq,
        }
    }
}

impl Workload {
    const ALL: [Self; 5] = [Self::Pool, Self::Bulk, Self::Short, Self::Greeting, Self::ManyServers];

    pub(super) fn run(self, client: Client<'_>) -> Vec<Exchange> {
        match self {
            Self::Pool => Pool::open(client).resume(),
            Self::Bulk => vec![transfer(client)],
            Self::Short => at_steady_rate(CONNECTIONS, |number| short_connection(client, number)),
            Self::Greeting => at_steady_rate(CONNECTIONS, |_| read_banner(client)),
            Self::ManyServers => query_many_servers(client),
        }
    }
}

/// Starts each exchange on schedule, even if earlier ones have not ended.
fn at_steady_rate(count: u16, exchange: impl Fn(u16) -> Exchange + Sync) -> Vec<Exchange> {
    let start = Instant::now();
    concurrently(0..count, |number| {
        thread::sleep((INTERVAL * u32::from(number)).saturating_sub(start.elapsed()));
        exchange(number)
    })
}

/// Open connections, each with its first reply.
pub(super) struct Pool {
    request: &'static str,
    sessions: Vec<Result<(Session, Reply), String>>,
}

impl Pool {
    pub(super) fn open(client: Client<'_>) -> Self {
        let spec = client.program.spec();
        let open = |number| {
            let mut session = client.spawn(number, spec.session_script);
            session.request(spec.request).map(|reply| (session, reply))
        };
        Self { request: spec.request, sessions: concurrently(0..POOL_SIZE, open) }
    }

    pub(super) fn resume(self) -> Vec<Exchange> {
        concurrently(self.sessions, |result| {
            let (mut session, first_reply) = result?;
            // The first request offloads the connection's flows again, and the second uses the
            // offloaded path.
            for _ in 0..2 {
                let reply = session.request(self.request)?;
                if reply != first_reply {
                    return Err(format!("the reply changed from {first_reply:?} to {reply:?}"));
                }
            }
            session.finish().map(|_| format!("resumed from {}", observed_source(first_reply)))
        })
    }
}

fn transfer(client: Client<'_>) -> Exchange {
    let spec = client.program.spec();
    let script = format!("session() {{ {}; }}; {}", spec.session_script, spec.bulk_script.unwrap());
    let output = client.spawn(0, &script).finish()?;
    let (sent, received) = (&client.files.payload, output.trim_ascii_end());
    if sent == received {
        return Ok(format!("{} bytes", received.len()));
    }
    let diff_at = sent.iter().zip(received).take_while(|(sent, received)| sent == received).count();
    Err(format!("received {} of {} bytes, which differ at {diff_at}", received.len(), sent.len()))
}

fn short_connection(client: Client<'_>, number: u16) -> Exchange {
    let reply = client.request_once(number, client.program.spec().request)?;
    Ok(format!("from {} to {}", observed_source(reply), reply.server))
}

/// Reads the server's banner with a plain socket, because the ssh client would send its own banner
/// without waiting.
fn read_banner(client: Client<'_>) -> Exchange {
    let stream = client.netns.connect_tcp(client.destination, TIMEOUT);
    let mut stream = stream.map_err(|error| error.to_string())?;
    let mut prefix = [0; 32];
    stream.read_exact(&mut prefix).map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => NO_BANNER.to_owned(),
        _ => error.to_string(),
    })?;
    let text = prefix.escape_ascii().to_string();
    let expected = client.program.spec().banner.unwrap();
    if text.contains(expected) { Ok(expected.to_owned()) } else { Err(text) }
}

fn query_many_servers(client: Client<'_>) -> Vec<Exchange> {
    let (_forwarder, client) = Server::start_forwarder(client);
    at_steady_rate(DNS_PORTS.len().try_into().unwrap(), |number| {
        let name = format!("{}.test", DNS_PORTS.start() + number);
        let reply = client.request_once(number, &format!("{name}\n"))?;
        Ok(format!("{name} from port {}", reply.server.port()))
    })
}

fn observed_source(reply: Reply) -> String {
    match reply.client.map(|client| client.ip()) {
        Some(address) if HOST_SOURCE_ADDRESSES.contains(&address) => "the host".to_owned(),
        Some(address) => address.to_string(),
        None => "an unreported address".to_owned(),
    }
}
