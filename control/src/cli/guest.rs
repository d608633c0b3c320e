//! `heddle guest`: creates the port of a virtual machine, prints what its hypervisor needs, and
//! prepares its migration.

use std::hash::{BuildHasher, RandomState};

use api::show::ports;
use clap::{Args, Subcommand, ValueEnum};
use client::Client;
use config::{Mobility, PortConfig};
use dataplane::ids::MacAddr;
use hyper::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Failure;
use super::guest_arguments::{self, LIBVIRT_MEMORY, QEMU_MEMORY};
use super::names::Request;
use super::object_flags::{EndpointKeys, Keys};
use super::output::{print, print_json};

/// A locally administered unicast address, apart from the derived ones.
const RANDOM_MAC_PREFIX: u8 = 0x0a;

#[derive(Debug, Subcommand)]
pub(super) enum GuestCommand {
    /// Create a guest's port with its TAP or vhost-user socket, and print what its hypervisor needs.
    #[command(mut_args(hide_device_flags))]
    Create {
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        keys: Box<EndpointKeys>,
    },
    /// Print what QEMU, libvirt and DPDK need for an existing guest.
    Show(Output),
    /// Let a guest migrate, and print its definition for `heddle guest import` on another host.
    Export {
        /// The guest's name.
        name: String,
    },
    /// Prepare a guest's arrival, from the output of `heddle guest export` on standard input.
    Import,
}

#[derive(Debug, Args)]
pub(super) struct Output {
    /// The guest's name.
    name: String,
    /// Print only the arguments of QEMU or DPDK, or only libvirt's XML.
    #[arg(long)]
    format: Option<Hypervisor>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Hypervisor {
    Qemu,
    Libvirt,
    Dpdk,
}

/// A guest as the daemon has planned it, with its allocated addresses.
struct Inspected {
    guest: PortConfig,
    /// Why it has no TAP or socket.
    waiting: Option<String>,
}

#[derive(Deserialize)]
struct NetworkKeys {
    name: String,
    mtu: u16,
    driver: String,
    parent: Option<String>,
}

/// Hides the endpoint flags that a guest has no use for.
fn hide_device_flags(flag: clap::Arg) -> clap::Arg {
    if matches!(flag.get_id().as_str(), "kind" | "io" | "netns") { flag.hide(true) } else { flag }
}

pub(super) fn run(client: &Client, command: GuestCommand) -> Result<(), Failure> {
    match command {
        GuestCommand::Create { output, keys } => {
            let mut body = Value::from(keys.to_json());
            if body.get("kind").is_some_and(|kind| kind != PortConfig::GUEST_KIND) {
                return Err(Failure::wrong("for another --kind, use `heddle endpoint create`"));
            }
            body["name"] = json!(output.name);
            body["kind"] = json!(PortConfig::GUEST_KIND);
            choose_mac(client, &mut body);
            describe(client, &create(client, &body)?, output.format)
        }
        GuestCommand::Show(output) => {
            describe(client, &inspect(client, &output.name)?.guest, output.format)
        }
        GuestCommand::Export { name } => export(client, &name),
        GuestCommand::Import => {
            let body = serde_json::from_reader(std::io::stdin()).unwrap_or_default();
            let mut guest = read_guest(&body).ok_or_else(|| {
                Failure::wrong("standard input is not the output of `heddle guest export`")
            })?;
            guest.mobility = Mobility::Standby;
            describe(client, &create(client, &guest.to_json())?, None)
        }
    }
}

/// Creates a guest. It is removed again if it gets no TAP or socket.
fn create(client: &Client, body: &Value) -> Result<PortConfig, Failure> {
    let request = Request {
        method: Method::POST,
        collection: "endpoints",
        name: None,
        body: Some(body.clone()),
    };
    let Inspected { guest, waiting } = parse(request.send(client)?)?;
    if let Some(reason) = waiting {
        client.call(Method::DELETE, &path(&guest.name), None)?;
        let device = if guest.device.vhost_user().is_some() { "socket" } else { "TAP" };
        return Err(Failure::failed(format!("cannot create the {device}: {reason}")));
    }
    Ok(guest)
}

/// Makes the allocated addresses part of the guest's definition, since every host needs them.
fn export(client: &Client, name: &str) -> Result<(), Failure> {
    let mut guest = inspect(client, name)?.guest;
    guest.allocate = false;
    if !guest.is_movable() {
        guest.mobility = Mobility::Movable;
        client.call(Method::PATCH, &path(name), Some(&guest.to_json()))?;
    }
    guest.mobility = Mobility::Standby;
    print_json(&guest.to_json())
}

fn inspect(client: &Client, name: &str) -> Result<Inspected, Failure> {
    parse(client.fetch(&path(name))?)
}

fn parse(mut body: Value) -> Result<Inspected, Failure> {
    let waiting = body["waiting"].as_str().map(str::to_owned);
    if let Value::Object(keys) = &mut body {
        keys.retain(|key, _| config::PORT.has(key));
    }
    let guest = read_guest(&body);
    let name = body["name"].as_str().unwrap_or_default();
    let guest =
        guest.ok_or_else(|| Failure::failed(format!("the endpoint `{name}` is not a guest")))?;
    Ok(Inspected { guest, waiting })
}

/// `None` if the body is invalid or of another kind.
fn read_guest(body: &Value) -> Option<PortConfig> {
    PortConfig::from_json(body.clone()).ok().filter(|port| port.is_guest)
}

fn path(name: &str) -> String {
    format!("/v1/endpoints/{name}")
}

fn describe(
    client: &Client,
    guest: &PortConfig,
    format: Option<Hypervisor>,
) -> Result<(), Failure> {
    let PortConfig { name, network, addresses, .. } = guest;
    let NetworkKeys { mtu, .. } = inspect_network(client, network)?;
    let qemu = guest_arguments::qemu(guest, mtu);
    let libvirt = guest_arguments::libvirt(guest, mtu);
    let dpdk = guest_arguments::dpdk(guest);
    match format {
        Some(Hypervisor::Qemu) => print(qemu),
        Some(Hypervisor::Libvirt) => {
            if guest.device.vhost_user().is_some() {
                eprintln!("The domain needs two more elements: see `heddle guest show {name}`.");
                owner_note(guest).inspect(|note| eprintln!("{note}"));
            }
            print(libvirt)
        }
        Some(Hypervisor::Dpdk) => print(dpdk.ok_or_else(|| {
            Failure::failed(format!("{name} has a TAP, and DPDK needs a guest with --vhost-user"))
        })?),
        None => {
            let network = super::names::fetch(client).replace(network);
            let addresses: String =
                addresses.iter().flat_map(|ip| [" ".to_owned(), ip.to_string()]).collect();
            let sections = match dpdk {
                None => format!("QEMU:\n{qemu}\n\nlibvirt:\n{libvirt}"),
                Some(dpdk) => format!(
                    "QEMU:\n{qemu}\n\nQEMU's memory, in place of -m:\n{QEMU_MEMORY}\n\n\
                     libvirt:\n{libvirt}\n\nlibvirt's memory and device properties, within <domain>:\n\
                     {LIBVIRT_MEMORY}\n{}\n\nDPDK:\n{dpdk}{}",
                    guest_arguments::libvirt_override(guest, mtu),
                    owner_note(guest).map(|note| format!("\n\n{note}")).unwrap_or_default()
                ),
            };
            print(format!("guest {name} in network {network}{addresses}\n\n{sections}"))
        }
    }
}

/// A note for a vhost-user socket that only root may use. libvirt's QEMU would wait without a
/// message.
fn owner_note(guest: &PortConfig) -> Option<String> {
    (guest.user.is_none() && guest.group.is_none()).then(|| {
        format!(
            "Only root may use the socket, but libvirt runs QEMU as `libvirt-qemu` or `qemu`. Name that user: \
             `heddle endpoint update {} --user USER`, or the key `user` in a file.",
            guest.name
        )
    })
}

fn inspect_network(client: &Client, name: &str) -> Result<NetworkKeys, Failure> {
    let request = Request {
        method: Method::GET,
        collection: "networks",
        name: Some(name.to_owned()),
        body: None,
    };
    serde_json::from_value(request.send(client)?).map_err(Failure::version_mismatch)
}

/// Gives a new guest on a LAN a random MAC address. The default follows from its name or its IP
/// address, which a guest of another host may have too.
fn choose_mac(client: &Client, body: &mut Value) {
    let network = body["network"].as_str().and_then(|name| inspect_network(client, name).ok());
    if body.get("mac").is_none() && network.is_some_and(|network| has_lan(client, &network)) {
        let [a, b, c, d, e, ..] = RandomState::new().hash_one(0).to_be_bytes();
        body["mac"] = json!(MacAddr([RANDOM_MAC_PREFIX, a, b, c, d, e]).to_string());
    }
}

fn has_lan(client: &Client, network: &NetworkKeys) -> bool {
    let has_lan_port = || {
        let ports::View { ports } = serde_json::from_value(client.fetch("/v1/ports").ok()?).ok()?;
        let mut devices =
            ports.iter().filter(|it| it.network == network.name && it.kind == "device");
        Some(devices.any(|port| {
            client.fetch(&path(&port.name)).is_ok_and(|keys: Value| keys["lan"] == true)
        }))
    };
    network.parent.is_some() || network.driver == "vlan" || has_lan_port() == Some(true)
}
