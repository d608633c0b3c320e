//! The arguments with which QEMU, libvirt and DPDK attach a guest to its port.

use std::process::Command;

use base::hash::fnv1a;
use config::{PortConfig, VhostUser, VhostUserRole};

/// The size of a vhost-user guest's rings. heddle drops a frame for which they have no room, and
/// QEMU's default holds only five TCP GSO packets.
const RING_SIZE: u16 = 1024;
/// The property with which a guest may turn its receive offloads off. QEMU tells no vhost-user back
/// end of that, so the guest would go on getting GSO packets.
const GUEST_OFFLOADS_CONTROL: &str = "ctrl_guest_offloads";
const QEMU_NAMESPACE: &str = "http://libvirt.org/schemas/domain/qemu/1.0";
/// The first QEMU with `reconnect-ms`. Version 10.2 has only that.
const RECONNECT_MS_VERSION: [u32; 2] = [9, 2];

pub(super) const QEMU_MEMORY: &str =
    "-object memory-backend-memfd,id=ram,size=SIZE,share=on -machine memory-backend=ram";
pub(super) const LIBVIRT_MEMORY: &str =
    "<memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>";

pub(super) fn qemu(guest: &PortConfig, mtu: u16) -> String {
    let PortConfig { name, queues, .. } = guest;
    let mac = guest.mac.unwrap_or_default();
    let mut device = format!("-device virtio-net-pci,netdev=net-{name},mac={mac},host_mtu={mtu}");
    let mut backend = match guest.device.vhost_user() {
        None => format!("-netdev tap,id=net-{name},ifname={},script=no,downscript=no", guest.tap()),
        Some(vhost_user) => {
            device += &format!(",rx_queue_size={RING_SIZE},tx_queue_size={RING_SIZE}");
            device += &format!(",{GUEST_OFFLOADS_CONTROL}=off");
            let path = vhost_user.socket.display();
            let role = if is_server(vhost_user) { reconnect_option() } else { "server=on" };
            format!(
                "-chardev socket,id=socket-{name},path={path},{role} \
                 -netdev vhost-user,id=net-{name},chardev=socket-{name}"
            )
        }
    };
    if *queues > 1 {
        backend += &format!(",queues={queues}");
        // One interrupt vector for each direction of a queue, one for the configuration and one for
        // control.
        device += &format!(",mq=on,vectors={}", 2 * queues + 2);
    }
    format!("{backend} {device}")
}

/// The interface element. libvirt passes its MTU to the guest, and does not change an unmanaged TAP.
pub(super) fn libvirt(guest: &PortConfig, mtu: u16) -> String {
    let mut driver = String::new();
    if guest.queues > 1 {
        driver += &format!(" queues='{}'", guest.queues);
    }
    let (kind, backend) = match guest.device.vhost_user() {
        None => ("ethernet", format!("<target dev='{}' managed='no'/>", guest.tap())),
        Some(vhost_user) => {
            driver += &format!(" rx_queue_size='{RING_SIZE}' tx_queue_size='{RING_SIZE}'");
            let source = format!("<source type='unix' path='{}'", vhost_user.socket.display());
            let rest = if is_server(vhost_user) {
                "mode='client'><reconnect enabled='yes' timeout='1'/></source>"
            } else {
                "mode='server'/>"
            };
            ("vhostuser", format!("{source} {rest}"))
        }
    };
    let mut lines = vec![
        format!("<interface type='{kind}'>"),
        format!("  <mac address='{}'/>", guest.mac.unwrap_or_default()),
        format!("  {backend}"),
        "  <model type='virtio'/>".to_owned(),
    ];
    // For vhost-user, libvirt would try to set the MTU of a device that does not exist.
    lines.push(match guest.device.vhost_user() {
        None => format!("  <mtu size='{mtu}'/>"),
        Some(_) => format!("  <alias name='{}'/>", libvirt_alias(&guest.name)),
    });
    if !driver.is_empty() {
        lines.push(format!("  <driver{driver}/>"));
    }
    lines.push("</interface>".to_owned());
    lines.join("\n")
}

/// The element of a domain with the properties of a vhost-user guest's device for which libvirt's
/// interface has no working attribute.
pub(super) fn libvirt_override(guest: &PortConfig, mtu: u16) -> String {
    let alias = libvirt_alias(&guest.name);
    format!(
        "<override xmlns='{QEMU_NAMESPACE}'><device alias='{alias}'><frontend>\
         <property name='{GUEST_OFFLOADS_CONTROL}' type='bool' value='false'/>\
         <property name='host_mtu' type='unsigned' value='{mtu}'/>\
         </frontend></device></override>"
    )
}

/// libvirt requires the prefix, and silently drops an alias with a dot. The hash keeps the alias of
/// `a.b` apart from that of `a-b`.
fn libvirt_alias(name: &str) -> String {
    match name.contains('.') {
        true => format!("ua-heddle-{}-{:08x}", name.replace('.', "-"), fnv1a(name.bytes()) >> 32),
        false => format!("ua-heddle-{name}"),
    }
}

/// The EAL's arguments; `None` for a guest with a TAP. Without `--single-file-segments`, each huge
/// page would be one of the protocol's eight regions.
pub(super) fn dpdk(guest: &PortConfig) -> Option<String> {
    let vhost_user = guest.device.vhost_user()?;
    let PortConfig { name, queues, .. } = guest;
    let path = vhost_user.socket.display();
    let mac = guest.mac.unwrap_or_default();
    let role = if is_server(vhost_user) { "" } else { ",server=1" };
    Some(format!(
        "--single-file-segments \
         --vdev net_virtio_user_{name},path={path},mac={mac},queues={queues},queue_size={RING_SIZE}{role}"
    ))
}

fn is_server(vhost_user: &VhostUser) -> bool {
    vhost_user.role == VhostUserRole::Server
}

/// The option with which this host's QEMU connects again after a restart of heddle.
fn reconnect_option() -> &'static str {
    let programs = [&format!("qemu-system-{}", std::env::consts::ARCH), "/usr/libexec/qemu-kvm"];
    let output = programs.iter().find_map(|qemu| Command::new(qemu).arg("--version").output().ok());
    let version = output.and_then(|output| qemu_version(&String::from_utf8_lossy(&output.stdout)));
    if version.is_some_and(|version| version < RECONNECT_MS_VERSION) {
        "reconnect=1"
    } else {
        "reconnect-ms=1000"
    }
}

fn qemu_version(output: &str) -> Option<[u32; 2]> {
    let mut numbers = output.split_once(" version ")?.1.split('.').map(str::parse);
    Some([numbers.next()?.ok()?, numbers.next()?.ok()?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libvirt_aliases_have_no_dots_and_differ() {
        let aliases = ["web-a-b", "web.a-b", "web-a.b", "web.a.b"].map(libvirt_alias);
        assert_eq!(aliases[0], "ua-heddle-web-a-b");
        assert!(aliases.iter().all(|alias| !alias.contains('.')), "{aliases:?}");
        assert_eq!(std::collections::BTreeSet::from(aliases).len(), 4);
    }

    #[test]
    fn qemus_version_is_compared_by_number() {
        let version = |text| qemu_version(&format!("QEMU emulator version {text} (Debian)\n"));
        assert!(version("7.2.22").unwrap() < RECONNECT_MS_VERSION);
        assert!(version("10.0.2").unwrap() > RECONNECT_MS_VERSION);
        assert_eq!(qemu_version("not found"), None);
    }
}
