//! Packet rates through one core, between two vhost-user ports of DPDK's testpmd.

mod dpdk;
mod switches;

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use dataplane::ids::MacAddr;

use super::Comparison;
use super::table::{Reading, Table};
use crate::document::{Better, HEDDLE};
use crate::lab::Result;
use crate::lab::host::Container;
use crate::lab::process::set_paused;
use crate::lab::vpp::VPP;
use dpdk::Generator;
use switches::Running;

const ROUNDS: usize = 41;
const WARM_UP: Duration = Duration::from_millis(50);
const WINDOW: Duration = Duration::from_millis(100);
const RATE: &str = "forwarded";

const OVS: &str = "OVS-DPDK";
const FORWARDER: &str = "testpmd as a bare forwarder";

/// The MAC and IP addresses of the client, the server and the VIP.
const CLIENT: (MacAddr, Ipv4Addr) = (MacAddr([2, 0, 0, 0, 0, 1]), Ipv4Addr::new(10, 0, 9, 11));
const SERVER: (MacAddr, Ipv4Addr) = (MacAddr([2, 0, 0, 0, 0, 2]), Ipv4Addr::new(10, 0, 9, 12));
const VIP: (MacAddr, Ipv4Addr) = (MacAddr([2, 0x42, 10, 0, 9, 1]), Ipv4Addr::new(10, 0, 9, 2));
const SERVER_PORT: u16 = 9;

/// What the switch does beside anti-spoofing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Function {
    Bridge,
    VirtualIp,
    StatefulRules,
}

#[derive(Clone, Copy)]
struct Row {
    name: &'static str,
    function: Function,
    flows: u16,
}

const ROWS: [Row; 4] = [
    Row { name: "bridge, 1 flow", function: Function::Bridge, flows: 1 },
    Row { name: "bridge, 10,000 flows", function: Function::Bridge, flows: 10_000 },
    Row { name: "VIP, 10,000 connections", function: Function::VirtualIp, flows: 10_000 },
    Row { name: "rules, 10,000 connections", function: Function::StatefulRules, flows: 10_000 },
];

/// Where one switch runs, and what it has to do.
struct Site<'a> {
    context: &'a Comparison<'a>,
    host: Container,
    row: Row,
    /// The sockets of the client and the server, on which the switch listens.
    sockets: [PathBuf; 2],
}

/// A switch with its own generator. Both are stopped between their turns.
struct System<'a> {
    name: &'static str,
    generator: Generator,
    switch: Running,
    site: Site<'a>,
}

type Start = fn(&mut Site<'_>) -> Result<Running>;

pub(super) fn row_names() -> impl Iterator<Item = String> {
    ROWS.into_iter().map(|row| row.name.to_owned())
}

pub(super) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    let [tester, worker] = context.cores;
    table.add_note(format!(
        "testpmd on core {tester} sends UDP requests in frames of 64 B on one port, and their replies \
         on the other. The rate counts what arrives on both. The switch runs on core {worker}, and \
         checks the senders' addresses. The rings are split, and {}.",
        if dpdk::has_huge_pages() { "memory has huge pages" } else { "too few huge pages were free" }
    ));
    let rows = ROWS.into_iter().filter(|row| context.selection.includes(row.name));
    table.measure_rows(rows, |table, row| measure_row(context, table, row))
}

fn measure_row(context: &Comparison<'_>, table: &mut Table<'_>, row: Row) -> Result<()> {
    let mut subjects: Vec<(_, Start, _)> = vec![(HEDDLE, switches::heddle, None)];
    if row.function == Function::Bridge {
        subjects.push((OVS, switches::ovs, Some(1.5)));
        subjects.push((VPP, switches::vpp, Some(1.1)));
        subjects.push((FORWARDER, switches::forwarder, Some(1.0)));
    } else {
        subjects.push((OVS, switches::ovs, Some(2.5)));
    }
    let mut systems = Vec::new();
    for &(name, start, _) in &subjects {
        context.show_progress(&format!("{}: starting {name}", row.name));
        let result = System::start(context, row, name, start);
        systems.extend(table.or_unavailable(&format!("{name}, {}", row.name), result)?);
    }
    for _ in 0..context.rounds(ROUNDS) {
        context.cancel.check()?;
        for system in &mut systems {
            let rate = system.measure_rate()?;
            table.add(row.name, system.name, Reading::new(RATE, "Mpps", Better::Higher, rate));
        }
        systems.reverse();
    }
    for (name, _, target) in subjects {
        target.inspect(|target| table.set_target(row.name, RATE, name, *target));
    }
    if row.flows == 1 {
        for system in systems.iter().filter(|system| system.name != FORWARDER) {
            table.add("no traffic", system.name, system.measure_idle_cpu()?);
        }
    }
    Ok(())
}

impl<'a> System<'a> {
    fn start(
        context: &'a Comparison<'a>,
        row: Row,
        name: &'static str,
        start: Start,
    ) -> Result<Self> {
        let host = context.lab.container(&context.unique_name("vhost"))?;
        let socket = |end| context.lab.directory().join(format!("{}-{end}.sock", host.name()));
        let sockets = ["client", "server"].map(socket);
        let mut site = Site { context, host, row, sockets };
        let switch = start(&mut site)?;
        let generator = Generator::start(&site)?;
        let system = Self { name, generator, switch, site };
        system.set_paused(true);
        Ok(system)
    }

    /// In Mpps.
    fn measure_rate(&mut self) -> Result<f64> {
        self.set_paused(false);
        thread::sleep(WARM_UP);
        let (first_count, start) = self.generator.received_frames()?;
        thread::sleep(WINDOW);
        let (last_count, end) = self.generator.received_frames()?;
        self.set_paused(true);
        Ok((last_count - first_count) as f64 / 1e6 / (end - start).as_secs_f64())
    }

    /// The generator stays attached, and is stopped.
    fn measure_idle_cpu(&self) -> Result<Reading> {
        set_paused(self.switch.pid(), false);
        let reading = self.site.context.measure_idle_cpu(&[self.switch.pid()]);
        set_paused(self.switch.pid(), true);
        reading
    }

    fn set_paused(&self, is_paused: bool) {
        set_paused(self.generator.pid(), is_paused);
        set_paused(self.switch.pid(), is_paused);
    }
}
