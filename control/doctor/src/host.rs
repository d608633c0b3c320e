//! Checks the host's devices, its IP forwarding sysctls, its cipher library, and that it has a route
//! to each network's subnets.

use std::fs;

use dataplane::aead::Implementation;
use hostnet::firewall::{disabled_ipv4_forwarding, shell_word};
use netdev::netlink::Netlink;

use crate::{Check, Daemon, Device, Setup};

/// Checks the host's devices that heddle uses. Call it in heddle's network namespace.
pub fn check_devices(setup: &Setup) -> Vec<Check> {
    let check_device = |Device { name, kind, io, problem }: &Device| {
        if name.is_empty() {
            return Check::new("device", kind).problem(
                !setup.peers.is_empty(),
                "none, because the host has no default route, so overlays reach no other host",
                "add a default route, or set `device` in [underlay]",
            );
        }
        let check = Check::new("device", name);
        let is_used = !setup.is_assumed;
        let link = Netlink::open().and_then(|mut netlink| netlink.link(name)).ok().flatten();
        let fix = "correct the device, or its settings in the configuration";
        match (link, problem) {
            (Some(link), _) if !link.up => {
                let fix = format!("ip link set {} up", shell_word(name));
                check.problem(is_used, format!("{kind}: down"), fix)
            }
            (Some(link), _) if !link.carrier => {
                check.problem(is_used, format!("{kind}: no carrier"), "check the link's other end")
            }
            (_, Some(problem)) => check.problem(is_used, format!("{kind}: {problem}"), fix),
            (None, None) => check.skip("the kernel does not list the device"),
            (Some(link), None) => {
                let io_backend = io.as_deref().unwrap_or_default();
                check.ok(format!("{kind}, MTU {}, I/O by {io_backend}", link.mtu))
            }
        }
    };
    setup.devices.iter().map(check_device).collect()
}

pub(crate) fn check_forwarding(setup: &Setup, daemon: &Daemon) -> Vec<Check> {
    let subnets = setup.forwarded_subnets();
    let egress = setup.egress_subnets();
    let check_family = |(is_ipv4, version, setting): (bool, &str, &str)| {
        subnets.iter().find(|subnet| subnet.addr().is_ipv4() == is_ipv4)?;
        let check = Check::new("forwarding", version);
        let fix = format!("sysctl -w {setting}=1");
        let detail = match egress.iter().any(|subnet| subnet.addr().is_ipv4() == is_ipv4) {
            true => "disabled, so endpoints cannot reach the outside",
            false => "disabled, so other hosts cannot reach published ports",
        };
        let sysctl_value = fs::read_to_string(format!("/proc/sys/{}", setting.replace('.', "/")));
        Some(match (sysctl_value, daemon) {
            (Err(error), _) => check.skip(format!("cannot read {setting}: {error}")),
            (Ok(value), _) if value.trim() != "0" => {
                match disabled_ipv4_forwarding(setup.host_device.as_deref()).filter(|_| is_ipv4) {
                    Some(sysctl) => check.problem(
                        !setup.is_assumed,
                        format!("{sysctl} is 0, so what that device receives is not forwarded"),
                        format!("sysctl -w {}=1", shell_word(&sysctl)),
                    ),
                    None => check.ok("enabled"),
                }
            }
            (_, Daemon::Stopped(_)) if setup.installs_nat => {
                check.ok("disabled; heddle enables it when a network needs it")
            }
            (_, Daemon::Inaccessible) if setup.installs_nat => {
                check.warn(format!("{detail} if heddle is running"), fix)
            }
            _ => check.fail(detail, fix),
        })
    };
    let sysctls =
        [(true, "ipv4", "net.ipv4.ip_forward"), (false, "ipv6", "net.ipv6.conf.all.forwarding")];
    let nat_check = (!setup.installs_nat && !egress.is_empty()).then(|| {
        Check::new("forwarding", "masquerading").warn(
            "not checked: with firewall = \"off\", the administrator has to set it up",
            "masquerade the networks' subnets and what comes from outside.device, or set firewall = \"auto\" in [outside]",
        )
    });
    sysctls.into_iter().filter_map(check_family).chain(nat_check).collect()
}

pub(crate) fn check_subnets(setup: &Setup) -> Vec<Check> {
    let check_network = |network: &crate::Network| {
        let check = Check::new("subnets", &network.name);
        if network.unrouted.is_empty() {
            let subnets: Vec<_> = network.subnets.iter().map(ToString::to_string).collect();
            return check.ok(format!("no overlap with {}", subnets.join(" or ")));
        }
        let reasons: Vec<_> = network.unrouted.iter().map(|subnet| &*subnet.reason).collect();
        let is_failure = network.unrouted.iter().any(|subnet| !subnet.is_duplicate);
        let fix = "give the network a subnet that is not in use";
        check.problem(is_failure, reasons.join("; "), fix)
    };
    setup.networks.iter().filter(|network| network.includes_host).map(check_network).collect()
}

/// Says which library `crypto = "auto"` selects at a start, if the host encrypts.
pub(crate) fn check_cipher_library(setup: &Setup) -> Option<Check> {
    setup.peers.iter().find(|peer| peer.is_encrypted)?;
    let check = Check::new("cipher", "library");
    Some(match Implementation::lacks_faster_library() {
        true => {
            check.ok("the fastest installed is aws-lc. Intel's IPsec library (libipsec-mb2 or \
             intel-ipsec-mb) would encrypt small packets about three times as fast, and long ones \
             1.3 to 2 times")
        }
        false => check.ok(format!("the fastest is {}", Implementation::fastest())),
    })
}
