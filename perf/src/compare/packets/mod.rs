//! Packet rates through one worker, between two veths: at full load, without loss, and by the time
//! that the worker needs per packet.

mod switches;
mod system;

use super::Comparison;
use super::table::Table;
use crate::document::HEDDLE;
use crate::lab::peers::{BareForwarder, Interface, LinuxBridge, OpenVSwitch, Setup, Subject};
use crate::lab::vpp::VPP;
use crate::lab::{Error, Result};
use crate::pipeline::measure::on_core;
use switches::{HEDDLE_BRIDGE, OVS_AF_XDP};
use system::{BURST_FRAMES, FULL_LOAD, PARTIAL_LOSS, System};

/// The default number of rounds. Every third one also searches for the loss-free rates.
const ROUNDS: usize = 18;
const ROUNDS_PER_SEARCH: usize = 3;

/// What the generator sends, and what the sink can verify.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Traffic {
    /// UDP to the second container. The sending veth segments it, because its peer has an XDP
    /// program.
    Direct,
    /// The same, sent frame by frame, because a packet socket would receive GSO packets whole.
    SingleFrames,
    ToService,
    /// The same, sent frame by frame.
    SingleFramesToService,
    /// UDP to an endpoint behind the second container, which stands for a peer. The sink only
    /// counts.
    Tunnelled,
}

/// How much of a row is measured.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Detail {
    FullLoad,
    LossFreeRates,
    Latency,
}

struct Row {
    name: &'static str,
    /// In bytes, without the FCS and outer headers.
    frame_size: u16,
    detail: Detail,
    /// Each system with its traffic, and the ratio that heddle should have to it.
    systems: &'static [(&'static dyn Subject, Traffic, Option<f64>)],
}

const ROWS: [Row; 10] = {
    use Traffic::{Direct, SingleFrames, SingleFramesToService, ToService, Tunnelled};
    const OWN_BRIDGE: Setup = Setup("heddle, bridge", HEDDLE_BRIDGE.1);
    [
        Row {
            name: "64 B",
            frame_size: 64,
            detail: Detail::Latency,
            systems: &[
                (&HEDDLE_BRIDGE, Direct, None),
                (&BareForwarder, Direct, Some(0.94)),
                (&Setup(VPP, switches::vpp_bridge), Direct, None),
                (&OpenVSwitch(Interface::AfXdp), Direct, None),
            ],
        },
        Row {
            name: "64 B, dedicated_cores",
            frame_size: 64,
            detail: Detail::Latency,
            systems: &[
                (&Setup(HEDDLE, switches::heddle_dedicated), Direct, None),
                (&OpenVSwitch(Interface::AfXdp), Direct, None),
            ],
        },
        Row {
            name: "1514 B",
            frame_size: 1514,
            detail: Detail::FullLoad,
            systems: &[(&HEDDLE_BRIDGE, Direct, None), (&BareForwarder, Direct, None)],
        },
        Row {
            name: "64 B, AF_PACKET",
            frame_size: 64,
            detail: Detail::LossFreeRates,
            systems: &[
                (&Setup(HEDDLE, switches::heddle_packet_sockets), SingleFrames, None),
                (&Setup(VPP, switches::vpp_packet_sockets), SingleFrames, None),
                (&OpenVSwitch(Interface::System), SingleFrames, None),
                (&LinuxBridge, SingleFrames, None),
            ],
        },
        Row {
            name: "64 B into VXLAN",
            frame_size: 64,
            detail: Detail::LossFreeRates,
            systems: &[
                (&Setup(HEDDLE, switches::heddle_vxlan), Tunnelled, None),
                (&Setup(VPP, switches::vpp_vxlan), Tunnelled, None),
                (&Setup(OVS_AF_XDP, switches::ovs_vxlan), Tunnelled, None),
            ],
        },
        Row {
            name: "64 B into ESP",
            frame_size: 64,
            detail: Detail::LossFreeRates,
            systems: &[
                (&Setup(HEDDLE, switches::heddle_esp), Tunnelled, None),
                (&OWN_BRIDGE, Direct, None),
            ],
        },
        Row {
            name: "64 B to a virtual IP",
            frame_size: 64,
            detail: Detail::LossFreeRates,
            systems: &[
                (&Setup(HEDDLE, switches::heddle_service), ToService, None),
                (&OWN_BRIDGE, Direct, None),
            ],
        },
        Row {
            name: "64 B to a machine, DNAT",
            frame_size: 64,
            detail: Detail::FullLoad,
            systems: &[
                (&Setup(HEDDLE, switches::heddle_machine_dnat), ToService, None),
                (&OWN_BRIDGE, Direct, Some(0.9)),
                (&Setup("nftables DNAT", switches::nftables_dnat), SingleFramesToService, None),
            ],
        },
        Row {
            name: "64 B to a machine, DNAT and SNAT",
            frame_size: 64,
            detail: Detail::FullLoad,
            systems: &[
                (&Setup(HEDDLE, switches::heddle_machine_snat), ToService, None),
                (&OWN_BRIDGE, Direct, Some(0.9)),
            ],
        },
        Row {
            name: "64 B to a machine, direct routing",
            frame_size: 64,
            detail: Detail::FullLoad,
            systems: &[
                (&Setup(HEDDLE, switches::heddle_machine_direct), ToService, None),
                (&OWN_BRIDGE, Direct, Some(0.9)),
            ],
        },
    ]
};

pub(super) fn row_names() -> impl Iterator<Item = String> {
    ROWS.into_iter().map(|row| row.name.to_owned())
}

pub(super) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    let [tester, worker] = context.cores;
    table.add_note(format!(
        "One thread on core {tester} sends and receives frames in bursts of {BURST_FRAMES}. The \
         switch runs on core {worker}, with AF_XDP unless the row says otherwise; the Linux bridge \
         runs on the tester's core. A veth's receive path runs on the sender's core. Busy time is \
         measured while the switch drains a full queue, so the generator does not limit it. \
         Loss trials are short, so the zero-loss rate is not the loss-free rate of the table \
         `loss-free`."
    ));
    let rows = ROWS.iter().filter(|row| context.selection.includes(row.name));
    table.measure_rows(rows, |table, row| measure_row(context, table, row))
}

/// Measures the rates of [`Detail::LossFreeRates`] with the long trials of `heddle perf search`.
pub(super) fn measure_loss_free(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    table.add_note(format!(
        "The set-up is that of the table `packets`. The loss-free rate lost nothing in {:?}. The \
         other rates follow RFC 9971, with an exceed ratio of 50 %.",
        context.confirming_trial()
    ));
    let rows = ROWS.iter().filter(|row| row.detail >= Detail::LossFreeRates);
    table.measure_rows(rows.filter(|row| context.selection.includes(row.name)), |table, row| {
        let mut systems = start_systems(context, table, row)?;
        on_core(context.cores[0], || {
            for _ in 0..context.rounds(1) {
                for system in &mut systems {
                    system.measure_loss_free(context, table, row.name)?;
                }
                systems.reverse();
            }
            Ok::<_, Error>(())
        })??;
        systems.into_iter().try_for_each(System::close)
    })
}

fn start_systems<'a>(
    context: &'a Comparison<'a>,
    table: &mut Table<'_>,
    row: &Row,
) -> Result<Vec<System<'a>>> {
    let mut systems = Vec::new();
    for (subject, traffic, _) in row.systems {
        let result = System::start(context, *subject, *traffic, row.frame_size);
        systems.extend(table.or_unavailable(&format!("{}, {}", subject.name(), row.name), result)?);
    }
    Ok(systems)
}

fn measure_row(context: &Comparison<'_>, table: &mut Table<'_>, row: &Row) -> Result<()> {
    let mut systems = start_systems(context, table, row)?;
    let Row { name, detail, .. } = *row;
    on_core(context.cores[0], || {
        for round in 0..context.rounds(ROUNDS) {
            let detail = if round % ROUNDS_PER_SEARCH == 0 { detail } else { Detail::FullLoad };
            for system in &mut systems {
                system.measure(context, table, name, detail)?;
            }
            systems.reverse();
        }
        Ok::<_, Error>(())
    })??;
    for system in systems {
        system.finish(table, name)?;
    }
    for (subject, _, target) in row.systems {
        let Some(target) = *target else { continue };
        table.set_target(name, FULL_LOAD, subject.name(), target);
        table.set_target(name, PARTIAL_LOSS, subject.name(), target);
    }
    Ok(())
}
