//! Configures heddle, OVS-DPDK, VPP and a bare forwarder for the rows of the vhost-user benchmark.

use super::dpdk::{memory_arguments, start_testpmd};
use super::{CLIENT, Function, SERVER, SERVER_PORT, Site, VIP};
use crate::lab::daemon::Daemon;
use crate::lab::ovs::Ovs;
use crate::lab::process::require_program;
use crate::lab::switch::Switch;
use crate::lab::vpp::Vpp;
use crate::lab::{Result, network};

const OVS_PROGRAM: &str = "ovs-vswitchd-dpdk";
/// In MiB.
const OVS_MEMORY: u32 = 400;

pub(super) enum Running {
    Heddle(Switch),
    Ovs(Ovs),
    Vpp(Vpp),
    Forwarder(Daemon),
}

impl Running {
    pub(super) fn pid(&self) -> u32 {
        match self {
            Self::Heddle(switch) => switch.pid(),
            Self::Ovs(ovs) => ovs.pid(),
            Self::Vpp(vpp) => vpp.pid(),
            Self::Forwarder(testpmd) => testpmd.pid(),
        }
    }
}

/// The network has a service in every row.
pub(super) fn heddle(Site { context, host, row, sockets }: &mut Site<'_>) -> Result<Running> {
    let mut toml = network::host_toml(context.lab, host, &context.cores[1..]);
    toml += &network::network_toml("vms", "bridge", "[\"10.0.9.0/24\"]");
    let ends = [("client", CLIENT, "out udp to server"), ("server", SERVER, "in udp from client")];
    for ((name, (mac, address), rule), socket) in ends.into_iter().zip(&*sockets) {
        toml += &format!(
            "\n[[port]]\nnetwork = \"vms\"\nname = \"{name}\"\nkind = \"guest\"\nmac = \"{mac}\"\n\
             address = \"{address}\"\nvhost_user = \"server\"\nsocket = \"{}\"\n",
            socket.display()
        );
        if row.function == Function::StatefulRules {
            toml += &format!("acl = [\"allow {rule} port {SERVER_PORT}\", \"deny any\"]\n");
        }
    }
    let (port, protocol) =
        if row.function == Function::VirtualIp { (SERVER_PORT, "udp") } else { (80, "tcp") };
    toml += &format!(
        "\n[[service]]\nname = \"front\"\nnetwork = \"vms\"\nvip = \"{}\"\n\
         ports = [{{ target = {port}, protocol = \"{protocol}\" }}]\n\
         backends = [{{ endpoint = \"server\" }}]\n",
        VIP.1
    );
    Switch::start(context.lab, host, &context.options.heddle, &toml).map(Running::Heddle)
}

pub(super) fn ovs(Site { context, host, row, sockets }: &mut Site<'_>) -> Result<Running> {
    require_program(OVS_PROGRAM)?;
    let settings = [
        "dpdk-init=true".to_owned(),
        format!("dpdk-extra={} --no-telemetry", memory_arguments(OVS_MEMORY)),
        format!("pmd-cpu-mask={:#x}", 1_u64 << context.cores[1]),
        "per-port-memory=true".to_owned(),
        "userspace-tso-enable=false".to_owned(),
        // The exact-match cache helps with one flow, and costs a quarter of the rate with 10,000.
        format!("emc-insert-inv-prob={}", u8::from(row.flows == 1)),
    ];
    let settings = settings.map(|setting| format!("other_config:{setting}"));
    let settings = Vec::from_iter(settings.iter().map(String::as_str));
    let ovs = Ovs::start_program(context.lab, host, OVS_PROGRAM, &settings)?;
    for ((number, name), socket) in (1..).zip(["client", "server"]).zip(sockets) {
        let number = format!("ofport_request={number}");
        ovs.plug(name, &["--", "set", "interface", name, "type=dpdkvhostuser", &number])?;
        *socket = ovs.file_path(name).into();
    }
    ovs.replace_flows(&ovs_flows(row.function))?;
    Ok(Running::Ovs(ovs))
}

/// The first table checks each sender's addresses. With rules, one lookup in conntrack serves both
/// ports, where heddle has one for each.
fn ovs_flows(function: Function) -> Vec<String> {
    let [(client_mac, client), (server_mac, server), (gateway_mac, vip)] = [CLIENT, SERVER, VIP];
    let new = format!("table=1,in_port=1,ct_state=+trk+new,udp,tp_dst={SERVER_PORT}");
    let (first_action, state, mut flows) = match function {
        Function::Bridge => ("goto_table:1", "", vec![]),
        Function::StatefulRules => (
            "ct(table=1)",
            "ct_state=+trk+est,",
            vec![format!("{new},nw_dst={server},actions=ct(commit),2")],
        ),
        Function::VirtualIp => {
            let to_server = format!("mod_dl_dst:{server_mac},2");
            let flows = vec![
                format!("{new},nw_dst={vip},actions=ct(commit,nat(dst={server})),{to_server}"),
                format!("table=1,ct_state=+trk+est,dl_dst={gateway_mac},actions={to_server}"),
            ];
            ("ct(table=1,nat)", "ct_state=+trk+est,", flows)
        }
    };
    for (port, mac, address) in [(1, client_mac, client), (2, server_mac, server)] {
        flows.push(format!(
            "in_port={port},ip,dl_src={mac},nw_src={address},actions={first_action}"
        ));
        flows.push(format!("table=1,{state}dl_dst={mac},actions={port}"));
    }
    flows
}

/// A bridge domain with static MAC addresses. Each port's classifier checks the sender's addresses.
pub(super) fn vpp(Site { context, host, sockets, .. }: &mut Site<'_>) -> Result<Running> {
    Vpp::check_installed()?;
    let vpp = Vpp::start(context.lab, host, context.cores, &["vhost"])?;
    vpp.configure("create bridge-domain 1 learn 0")?;
    for (index, ((mac, address), socket)) in [CLIENT, SERVER].iter().zip(&*sockets).enumerate() {
        let device = format!("VirtualEthernet0/0/{index}");
        vpp.configure(&format!(
            "create vhost-user socket {} server\n\
             set interface l2 bridge {device} 1\n\
             l2fib add {mac} 1 {device} static\n\
             classify table acl-miss-next deny mask l2 src l3 ip4 src\n\
             classify session acl-hit-next permit table-index {index} \
                 match l2 src {mac} l3 ip4 src {address}\n\
             set interface input acl intfc {device} l2-table {index}\n\
             set interface state {device} up",
            socket.display()
        ))?;
    }
    Ok(Running::Vpp(vpp))
}

pub(super) fn forwarder(site: &mut Site<'_>) -> Result<Running> {
    let [client, server] = site.sockets.each_ref().map(|socket| socket.display());
    let devices = format!("--vdev net_vhost0,iface={client} --vdev net_vhost1,iface={server}");
    let mut testpmd = start_testpmd(site, 1, &devices, "--burst 64")?;
    site.sockets.iter().try_for_each(|socket| testpmd.wait_for_file(socket))?;
    Ok(Running::Forwarder(testpmd))
}
