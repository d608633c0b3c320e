//! The cost of access rules and of `heddle observe` in a Compose project.

use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use super::project::{COMPOSE_NETWORK, Driver, Hosts, Project, Route};
use crate::compare::table::{Reading, Table};
use crate::compare::tcp::{EIGHT_STREAMS, IPV4_WORKLOADS, SocketWorkload};
use crate::compare::{Comparison, apps};
use crate::document::{Better, HEDDLE};
use crate::lab::traffic::Pair;
use crate::lab::traffic::tcp::replicated_connections;
use crate::lab::{Error, Result};

const WITHOUT_RULES: &str = "heddle, without rules";
const NFTABLES: &str = "Docker's bridge, nftables";
const DNS_ROW: &str = "DNS, a new name and address each time";
/// With `--pairs`, these streams end before they get flows of their own.
const SERVICE_FLOW_ROW: &str = "TCP v4, 8 streams that the kernel has opened";
const PUBLISHED_ROW: &str = "TCP connections to a published port";
const EGRESS_ROW: &str = "TCP connections to a domain on another host";
const LOOKUPS_PER_SAMPLE: u16 = 50;

const COMPOSE_RULES: &str = r#"
services:
  client:
    networks:
      default:
        driver_opts:
          acl: allow tcp to domain:*.example.org; allow tcp to server port 80; allow tcp to server port 5200; allow udp to server port 5200
  server:
    networks:
      default:
        driver_opts:
          acl: allow tcp from client port 80; allow tcp from client port 5200; allow udp from client port 5200; allow tcp from any port 5200
"#;

/// One of the compared set-ups.
struct Subject<'h> {
    name: &'static str,
    hosts: &'h Hosts,
    project: Project,
    name_server: UdpSocket,
}

/// What a row of the table measures.
#[derive(Clone, Copy)]
enum Row {
    Sockets(SocketWorkload),
    ServiceFlows,
    Http(&'static apps::Workload),
    Published,
    Egress,
    Dns,
}

impl Row {
    fn all() -> impl Iterator<Item = Self> {
        let sockets = IPV4_WORKLOADS.into_iter().map(Self::Sockets).chain([Self::ServiceFlows]);
        let http = http_workloads().map(Self::Http);
        sockets.chain(http).chain([Self::Published, Self::Egress, Self::Dns])
    }

    fn name(self) -> &'static str {
        match self {
            Self::Sockets(workload) => workload.name(),
            Self::ServiceFlows => SERVICE_FLOW_ROW,
            Self::Http(workload) => workload.name,
            Self::Published => PUBLISHED_ROW,
            Self::Egress => EGRESS_ROW,
            Self::Dns => DNS_ROW,
        }
    }
}

pub(in crate::compare) fn row_names() -> impl Iterator<Item = String> {
    Row::all().map(|row| row.name().to_owned())
}

fn http_workloads() -> impl Iterator<Item = &'static apps::Workload> {
    apps::workloads_with_offloads().filter(|workload| workload.name.starts_with("HTTP"))
}

pub(in crate::compare) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    context.show_progress("starting Docker Engines");
    let start = |driver| Hosts::start(context, driver, false);
    let Some(docker) = table.or_unavailable(NFTABLES, start(Driver::Docker))? else {
        return Ok(());
    };
    let open = start(Driver::Heddle)?;
    let mut confined = start(Driver::Heddle)?;
    confined.compose_override = COMPOSE_RULES;
    let mut subjects = Vec::new();
    for (name, hosts) in [(HEDDLE, &confined), (WITHOUT_RULES, &open), (NFTABLES, &docker)] {
        let name_server = hosts.bind_name_server()?;
        subjects.push(Subject { name, hosts, project: hosts.deploy(Route::Bridge)?, name_server });
    }
    confined.machine().spawn("observe", "heddle observe --project local")?;
    add_nftables_rules(&docker, &subjects[2].project)?;
    table.add_note(
        "heddle has rules at both ends, and `heddle observe` writes every connection to a file.",
    );

    let pairs = Vec::from_iter(subjects.iter().map(|each| (each.name, each.project.pair())));
    let sides = apps::Sides {
        services: [&subjects[0], &subjects[2]].map(|each| (each.name, each.project.service())),
        heddle_pids: confined.heddle_pids()?,
    };
    let rows = Row::all().filter(|row| context.selection.includes(row.name()));
    table.measure_rows(rows, |table, row| match row {
        Row::Sockets(workload) => measure_sockets(context, table, row.name(), workload, &pairs),
        Row::ServiceFlows => measure_sockets(context, table, row.name(), EIGHT_STREAMS, &pairs),
        Row::Http(workload) => workload.measure(context, table, row.name(), &sides, None),
        Row::Published => measure_route(context, table, row.name(), &subjects, |subject| {
            subject.hosts.deploy(Route::Published)
        }),
        Row::Egress => measure_route(context, table, row.name(), &subjects, deploy_with_domain),
        Row::Dns => measure_dns(context, table, &subjects),
    })
}

/// A project whose client has resolved a name to its server, which is on another host.
fn deploy_with_domain(subject: &Subject<'_>) -> Result<Project> {
    let project = subject.hosts.deploy_with_outside_server()?;
    let IpAddr::V4(address) = project.pair().address else {
        return Err(Error::Shown("the LAN has no IPv4 addresses".to_owned()));
    };
    with_resolver(subject, |client| time_lookup(client, &subject.name_server, 0, address))?;
    Ok(project)
}

/// Measures new connections that pass the host's kernel.
fn measure_route(
    context: &Comparison<'_>,
    table: &mut Table<'_>,
    row: &str,
    subjects: &[Subject<'_>],
    deploy: fn(&Subject<'_>) -> Result<Project>,
) -> Result<()> {
    let projects = subjects.iter().map(|subject| Ok((subject.name, deploy(subject)?)));
    let projects = projects.collect::<Result<Vec<_>>>()?;
    let pairs = Vec::from_iter(projects.iter().map(|(name, project)| (*name, project.pair())));
    measure_sockets(context, table, row, SocketWorkload::Connections, &pairs)
}

fn measure_sockets(
    context: &Comparison<'_>,
    table: &mut Table<'_>,
    row: &str,
    workload: SocketWorkload,
    pairs: &[(&'static str, Pair<'_>)],
) -> Result<()> {
    context.show_progress(row);
    let needs_service_flows = workload == SocketWorkload::Connections || row == SERVICE_FLOW_ROW;
    if needs_service_flows && !context.options.quick {
        for (_, pair) in pairs {
            super::warm_up(|time| replicated_connections(pair, &[], time, context.cancel))?;
        }
    }
    for index in context.run_order(pairs.len()) {
        let (subject, pair) = &pairs[index];
        table.add(row, subject, workload.run(pair, &[], context)?.remove(0));
    }
    let (baseline, target) = match workload {
        SocketWorkload::Connections => (NFTABLES, 0.9),
        _ => (WITHOUT_RULES, 0.98),
    };
    table.set_target(row, workload.quantity(), baseline, target);
    Ok(())
}

fn measure_dns(
    context: &Comparison<'_>,
    table: &mut Table<'_>,
    subjects: &[Subject<'_>],
) -> Result<()> {
    let mut serial = 0;
    for index in context.run_order(subjects.len()) {
        let subject = &subjects[index];
        let median = with_resolver(subject, |client| {
            median_lookup_time(client, &subject.name_server, &mut serial)
        })?;
        table.add(
            DNS_ROW,
            subject.name,
            Reading::new("median time", "µs", Better::Lower, median.as_secs_f64() * 1e6),
        );
    }
    Ok(())
}

/// The equivalent of [`COMPOSE_RULES`], except for the domain.
fn add_nftables_rules(hosts: &Hosts, project: &Project) -> Result<()> {
    let client = hosts.container(0, "local.client", COMPOSE_NETWORK)?.1;
    let server = project.pair().address;
    let script = format!(
        "echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables && nft 'table ip rules {{ chain forward {{
            type filter hook forward priority 0; policy drop
            ct state established,related accept
            ip saddr {client} ip daddr {server} meta l4proto {{ tcp, udp }} th dport 5200 accept
            ip saddr {client} ip daddr {server} tcp dport 80 accept
            ip saddr {client} tcp dport 5200 accept
            ip daddr {server} tcp dport 5200 accept
            udp dport 53 accept
        }}; }}'"
    );
    hosts.machine().run(&script).map(drop)
}

/// Runs `work` with a socket in the client's container that is connected to its resolver.
fn with_resolver<T: Send>(
    subject: &Subject<'_>,
    work: impl FnOnce(&UdpSocket) -> io::Result<T> + Send,
) -> Result<T> {
    let result = subject.project.pair().client.run(|| {
        let client = UdpSocket::bind("0.0.0.0:0")?;
        client.connect("127.0.0.11:53")?;
        for socket in [&client, &subject.name_server] {
            socket.set_read_timeout(Some(Duration::from_secs(5)))?;
        }
        work(&client)
    })?;
    result.map_err(|error| Error::Shown(format!("{}: a DNS lookup failed: {error}", subject.name)))
}

fn median_lookup_time(
    client: &UdpSocket,
    name_server: &UdpSocket,
    serial: &mut u16,
) -> io::Result<Duration> {
    let mut times = Vec::new();
    for _ in 0..LOOKUPS_PER_SAMPLE {
        *serial = serial.wrapping_add(1);
        let address = Ipv4Addr::new(203, 0, 113, serial.to_le_bytes()[0]);
        times.push(time_lookup(client, name_server, *serial, address)?);
    }
    times.sort_unstable();
    Ok(times[times.len() / 2])
}

/// Asks the resolver for `SERIAL.example.org`, and answers with `address` as its upstream.
fn time_lookup(
    client: &UdpSocket,
    name_server: &UdpSocket,
    serial: u16,
    address: Ipv4Addr,
) -> io::Result<Duration> {
    let query =
        format!("id\x01\0\0\x01\0\0\0\0\0\0\x05{serial:05}\x07example\x03org\0\0\x01\0\x01");
    let mut buffer = [0; 512];
    let started = Instant::now();
    client.send(query.as_bytes())?;
    let (_, resolver) = name_server.recv_from(&mut buffer)?;
    // The ID, the header of a response, the question, and an A record for its name (RFC 1035, 4.1).
    let response = [
        &buffer[..2],
        b"\x81\x80\0\x01\0\x01\0\0\0\0",
        &buffer[12..query.len()],
        b"\xc0\x0c\0\x01\0\x01\0\0\0\x01\0\x04",
        &address.octets(),
    ];
    name_server.send_to(&response.concat(), resolver)?;
    let length = client.recv(&mut buffer)?;
    let time = started.elapsed();
    if !buffer[..length].ends_with(&address.octets()) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(time)
}
